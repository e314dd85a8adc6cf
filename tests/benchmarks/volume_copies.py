"""Measures what standby copies and backups cost a large and busy database on an SD card.

SQLite and PostgreSQL each run on a simulated node with 512 MiB of memory, whose disk reads 20 MB/s and writes
10 MB/s. Each has a standby with the same limits. Once a second, each commits a new row and a change of a
random old one. The volumes start as plain directories, which are the reference. They are then protected, with
a copy every minute, and finally backed up.

A pause is the longest gap of a process in the pod that wakes every 50 ms. The time of a commit includes the
waits for the disk. The optional argument is the size of the databases in MB. The default is 1000.
"""

import json
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from tests.benchmarks.method import compare
from tests.support.e2e.harness import BIN, running_lab
from tests.support.registry import Registry
from tests.system.apps.real_programs.images import build_image
from tests.system.volumes.databases import RECIPE, Databases, stateful_set

COPIES = 10
BACKUPS = 3
REFERENCE_SECONDS = 300
RARE_SCHEDULES = ("--schedule=0 0 29 2 *", "--verify-schedule=0 0 29 2 *")
NODES = {"sqlite": ("node1", "node2"), "postgresql": ("node3", "node4")}
# Each script defines the function `sql`, and the SQL expression `FILLER` for about 1 kB of random data.
DATABASES = {
    "sqlite": """
sql() { sqlite3 -bail /data/rows.db; }
echo 'PRAGMA journal_mode=WAL;' | sql
FILLER='randomblob(990)'
""",
    "postgresql": """
export PATH=/usr/lib/postgresql/17/bin:$PATH PGDATA=/data/postgresql PGHOST=/tmp
[ -d $PGDATA ] || initdb
rm -f $PGDATA/postmaster.pid
pg_ctl start --wait --timeout 600 --options '-k /tmp -c shared_buffers=32MB -c max_wal_size=80MB'
sql() { psql --quiet --no-align --tuples-only --set ON_ERROR_STOP=1; }
FILLER="$(for _ in {1..58}; do echo -n 'uuid_send(gen_random_uuid())||'; done)''"
""",
}
WRITER = """
[ -e /data/filled ] || sql <<END
CREATE TABLE old (id integer PRIMARY KEY, filler bytea);
CREATE TABLE new (filler bytea);
INSERT INTO old SELECT value, $FILLER FROM generate_series(1, $ROWS) AS value;
END
[ -e /data/filled -o $NAME = sqlite ] || echo 'VACUUM FREEZE ANALYZE; CHECKPOINT;' | sql
touch /data/filled
echo $NODE >> /witness/$NAME.starts
trap exit TERM
sleep infinity | while read -t 0.05 || true; do echo $EPOCHREALTIME; done >> /witness/$NAME.ticks &
while sleep 1; do
    echo "BEGIN; INSERT INTO new VALUES ($FILLER);"
    echo "UPDATE old SET filler = $FILLER WHERE id = $((SRANDOM % ROWS)); COMMIT; SELECT $EPOCHREALTIME;"
done | sql | while read -r start; do echo "$start $EPOCHREALTIME" >> /witness/$NAME.rows; done &
wait
"""


class Phase:
    """Measures from its creation until `rows` is called."""

    def __init__(self, databases, title):
        self._databases = databases
        self._title = title
        self._started_at = time.time()
        self._before = {node: traffic(databases, node) for nodes in NODES.values() for node in nodes}

    def rows(self, *, is_steady=False):
        seconds = time.time() - self._started_at
        rows = {"duration, s": seconds}
        for name, nodes in NODES.items():
            ticks = [each[0] for each in self._times(f"{name}.ticks")]
            rows[f"{name}, longest pause, s"] = max(end - start for start, end in pairwise(ticks))
            rows[f"{name}, slowest commit, s"] = max(
                end - start for start, end in self._times(f"{name}.rows")
            )
            for role, node in zip(("primary", "standby"), nodes, strict=True) if is_steady else ():
                used = traffic(self._databases, node) - self._before[node]
                rows[f"{name}, {role} reads, MB/min"] = used.read_bytes / 1e6 / seconds * 60
                rows[f"{name}, {role} writes, GB/day"] = used.written_bytes / 1e9 / seconds * 86400
        print(self._title, {key: round(value, 2) for key, value in rows.items()}, file=sys.stderr)
        return {f"{self._title}: {key}": value for key, value in rows.items()}

    def _times(self, file):
        lines = (tuple(map(float, line)) for line in self._databases.lines(file)[:-1])
        return [each for each in lines if each[0] >= self._started_at]


def traffic(databases, node):
    return databases.cluster.lab.disk(node).traffic()


def edgekube(cluster, *arguments):
    result = cluster.run([str(BIN / "edgekube"), *arguments], timeout=3600)
    assert result.returncode == 0, f"{result.stdout}{result.stderr}{cluster.logs()}"


def start_databases(databases, megabytes):
    cluster = databases.cluster
    for name, (primary, standby) in NODES.items():
        cluster.kubectl("label", "node", primary, standby, f"database={name}")
        cluster.kubectl("cordon", standby)
        script = f"ROWS={megabytes * 1000}{DATABASES[name]}{WRITER}"
        manifest = stateful_set(name, databases.witness, script=script, storage_class="local-path")
        manifest["spec"]["template"]["spec"]["nodeSelector"] = {"database": name}
        cluster.kubectl("apply", "-f", "-", stdin=json.dumps(manifest))
    databases.wait_for_start(1, seconds=1800)
    for nodes in NODES.values():
        for node in nodes:
            cluster.kubectl("uncordon", node)
            cluster.lab.limits(node, "on")


def wait_for_copies(databases, count):
    """Wait until each standby has shown this many copies. None may fail."""
    seen = {standby: set() for _, standby in NODES.values()}

    def has_enough():
        for copy in databases.copies():
            assert "error" not in copy, copy
            seen[copy["node"]].add(copy["time"])
        return min(map(len, seen.values())) >= count

    databases.wait(has_enough, f"each volume has had {count} copies", seconds=3600, interval=2)


def measure_phases(databases, destination):
    cluster = databases.cluster
    phase = Phase(databases, "Plain directory")
    time.sleep(REFERENCE_SECONDS)
    rows = phase.rows(is_steady=True)

    phase = Phase(databases, "Conversion")
    cluster.kubectl("annotate", "pvc", "--all", "edgekube.io/allow-conversion=true")
    cluster.kubectl("annotate", "pvc", "--all", "edgekube.io/copies=2", "edgekube.io/copy-interval=1m")
    databases.wait_for_start(2, seconds=3600)
    time.sleep(1)
    rows |= phase.rows()

    phase = Phase(databases, "First copy")
    wait_for_copies(databases, 2)
    rows |= phase.rows()

    phase = Phase(databases, f"{COPIES} copies")
    wait_for_copies(databases, COPIES + 1)
    rows |= phase.rows(is_steady=True)

    phase = Phase(databases, f"{BACKUPS} backups")
    edgekube(cluster, "backup", "configure", str(destination), *RARE_SCHEDULES)
    for _ in range(BACKUPS):
        edgekube(cluster, "backup", "add")
    databases.wait_for_start(2, seconds=1)
    return rows | phase.rows()


def measure(megabytes):
    config, layer = build_image("databases", RECIPE)
    with tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp") as temporary:
        folder = Path(temporary)
        folder.chmod(0o755)
        for name in ("witness", "destination"):
            (folder / name).mkdir()
            (folder / name).chmod(0o777)
        flags = (f"--private-registry={folder / 'registries.yaml'}",)
        with (
            running_lab(folder / "lab", name="cards", nodes=4, agent_flags=flags) as cluster,
            Registry(cluster.lab).running(folder) as registry,
        ):
            registry.push("databases", config=config, layer=layer)
            databases = Databases(cluster, folder / "witness")
            start_databases(databases, megabytes)
            return measure_phases(databases, folder / "destination")


if __name__ == "__main__":
    size = int(sys.argv[1]) if sys.argv[1:] else 1000
    compare({f"{size} MB": lambda: measure(size)}, runs=1)

"""Cuts the power of the node that runs PostgreSQL and SQLite, and checks both databases on the standby.

Each writer logs its committed rows in a directory of the host, which no power cut affects. It also holds a
lock there, which reveals a second writer on another node. The old node stays off until the failover has been
checked. It then returns, at first without a network, and becomes the standby for the next round.
"""

import json
import os
import random
import secrets
import shutil
import statistics
import time

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.registry import REGISTRY, Registry
from tests.support.waiting import eventually
from tests.system.apps.real_programs.images import Contents, Recipe, build_image
from tests.system.outages.offline.observations import processes

CUTS = int(os.environ.get("CUTS") or 30)
INTERVAL_SECONDS = 15
MAX_ROWS_PER_SECOND = 5
FAILOVER_SECONDS = 120
OFFLINE_BOOT_SECONDS = 15
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
RECIPE = Recipe(
    contents=Contents(packages=("postgresql-17", "sqlite3")), entrypoint=("bash", "-ec"), user="postgres"
)

LOCK = """
exec 9> /witness/$NAME.lock
flock --nonblock 9 || { echo "$NAME on $NODE" >> /witness/second-writers; exit 1; }
"""
# Each script defines the function `sql`, and sets `verdict` to the result of the integrity check.
DATABASES = {
    "postgresql": """
export PATH=/usr/lib/postgresql/17/bin:$PATH PGDATA=/data/postgresql PGHOST=/tmp
[ -d $PGDATA ] || initdb --data-checksums
rm -f $PGDATA/postmaster.pid
pg_ctl start --wait --timeout 600 --options '-k /tmp -c checkpoint_timeout=30s'
sql() { psql --quiet --no-align --tuples-only --set ON_ERROR_STOP=1 "$@"; }
verdict=ok
pg_amcheck --install-missing --heapallindexed postgres || verdict=damaged
""",
    "sqlite": """
sql() { sqlite3 -bail -cmd 'PRAGMA wal_autocheckpoint=20' /data/rows.db | sed --unbuffered 1d; }
echo 'PRAGMA journal_mode=WAL;' | sql
verdict=$(echo 'PRAGMA integrity_check;' | sql | tr -d ' \\n')
""",
}
WRITER = f"""
echo 'CREATE TABLE IF NOT EXISTS numbers (number integer PRIMARY KEY, filler text);' | sql
IFS='|' read -r count last < <(echo 'SELECT count(*), coalesce(max(number), 0) FROM numbers;' | sql)
echo "$NODE $verdict $count $last" >> /witness/$NAME.starts
for number in $(seq $((last + 1)) $((last + 100000))); do
    printf "INSERT INTO numbers VALUES ($number, '%01500d');\\nSELECT $number;\\n" $number
    sleep {1 / MAX_ROWS_PER_SECOND}
done | sql | while read -r number; do echo "$number $EPOCHREALTIME" >> /witness/$NAME.rows; done
"""
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "standby"},
    "provisioner": "edgekube.io/local-path",
    "volumeBindingMode": "WaitForFirstConsumer",
    "parameters": {"copies": "2", "copyInterval": f"{INTERVAL_SECONDS}s"},
}


def stateful_set(name, witness):
    container = {
        "name": name,
        "image": f"{REGISTRY}/databases:1",
        "args": [LOCK + DATABASES[name] + WRITER],
        "env": [
            {"name": "NAME", "value": name},
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        ],
        "volumeMounts": [{"name": each, "mountPath": f"/{each}"} for each in ("data", "witness")],
    }
    pod = {"containers": [container], "volumes": [{"name": "witness", "hostPath": {"path": str(witness)}}]}
    claim = {
        "storageClassName": "standby",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name},
        "spec": {
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        },
    }


class Databases:
    """A lab with two nodes, one of which runs both databases."""

    def __init__(self, cluster, witness):
        self.cluster = cluster
        self.witness = witness

    def lines(self, file):
        path = self.witness / file
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def volumes(self):
        return self.cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]

    def wait(self, condition, what, *, seconds=300):
        try:
            eventually(condition, what, seconds=seconds, interval=0.25)
        except pytest.fail.Exception:
            print(*self.volumes(), self.cluster.kubectl("get", "pods,events"), self.cluster.logs(), sep="\n")
            raise

    def wait_for_start(self, count, *, seconds):
        self.wait(
            lambda: all(len(self.lines(f"{name}.starts")) == count for name in DATABASES),
            f"both databases have started {count} times",
            seconds=seconds,
        )

    def wait_for_copies(self, standby):
        def copies():
            return [
                copy
                for volume in self.volumes()
                for report in volume["status"].get("nodes", ())
                if report.get("epoch") == volume["spec"].get("epoch", 1)
                for copy in report.get("standbys", ())
                if copy["node"] == standby and "time" in copy
            ]

        self.wait(lambda: len(copies()) == len(DATABASES), f"{standby} has a copy of both volumes")

    def take_committed_rows(self, name):
        """Return the commit time of each row that the last writer has logged, and clear its log."""
        rows = {int(number): float(moment) for number, moment in self.lines(f"{name}.rows")}
        (self.witness / f"{name}.rows").unlink()
        return rows


@pytest.fixture
def databases(tmp_path):
    witness = tmp_path / "witness"
    witness.mkdir()
    witness.chmod(0o777)
    config, layer = build_image("databases", RECIPE)
    flags = (f"--private-registry={tmp_path / 'registries.yaml'}",)
    with (
        running_lab(tmp_path / "lab", name="failover", nodes=2, agent_flags=flags) as cluster,
        Registry(cluster.lab).running(tmp_path) as registry,
    ):
        registry.push("databases", config=config, layer=layer)
        items = [STORAGE_CLASS, *(stateful_set(name, witness) for name in DATABASES)]
        cluster.kubectl("cordon", "node2")
        cluster.kubectl(
            "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        )
        running = Databases(cluster, witness)
        running.wait_for_start(1, seconds=300)
        cluster.kubectl("uncordon", "node2")
        yield running
    shutil.rmtree(tmp_path / "lab/disks")


def cut_power(lab, node, *, generator, waits_for_copy):
    """Cut a node's power at a random moment, and return whether rsync was running just before."""
    if waits_for_copy:
        eventually(lambda: processes(lab, node, "rsync"), "a copy has started", interval=0.02)
    time.sleep(generator.uniform(0, 1 if waits_for_copy else INTERVAL_SECONDS))
    is_copying = bool(processes(lab, node, "rsync"))
    lab.cut_power(node)
    return is_copying


def check_database(databases, name, *, node, committed):
    """Check the state in which a database has started, and return the seconds of rows that it has lost."""
    started_on, verdict, count, last = databases.lines(f"{name}.starts")[-1]
    assert (started_on, verdict) == (node, "ok")
    assert count == last, f"{name} has a gap in its rows"
    assert max(committed) - int(last) <= INTERVAL_SECONDS * MAX_ROWS_PER_SECOND
    lost = [moment for number, moment in committed.items() if number > int(last)]
    return max(lost) - min(lost) if lost else 0.0


@pytest.mark.timeout(900 + 300 * CUTS)
def test_databases_fail_over_intact_and_never_have_two_writers(databases):
    cluster = databases.cluster
    lab = cluster.lab
    seed = int(os.environ.get("SEED") or secrets.randbelow(10**6))
    print(f"SEED={seed}")
    generator = random.Random(seed)
    durations = []
    losses = []
    interrupted_copies = 0
    for number in range(CUTS):
        primary, standby = ("node2", "node1") if number % 2 else ("node1", "node2")
        databases.wait_for_copies(standby)
        interrupted_copies += cut_power(lab, primary, generator=generator, waits_for_copy=number % 3 == 1)
        committed = {name: databases.take_committed_rows(name) for name in DATABASES}

        decided_at = time.monotonic()
        cluster.kubectl("taint", "node", primary, f"{OUT_OF_SERVICE}=:NoExecute")
        databases.wait_for_start(number + 2, seconds=FAILOVER_SECONDS)
        durations.append(time.monotonic() - decided_at)
        lost = [
            check_database(databases, name, node=standby, committed=committed[name]) for name in DATABASES
        ]
        losses += lost
        print(
            f"Cut {number + 1}: the failover took {durations[-1]:.0f} s and lost {max(lost):.1f} s of rows."
        )

        # The old node's disk still assigns the pods and the volumes to it.
        lab.start_node(primary, plugged=False)
        if number % 10 == 0:
            time.sleep(OFFLINE_BOOT_SECONDS)
        lab.plug(primary)
        lab.wait_ready([primary])
        cluster.kubectl("taint", "node", primary, f"{OUT_OF_SERVICE}-")
        assert databases.lines("second-writers") == []

    databases.wait_for_copies(primary)
    assert databases.lines("second-writers") == []
    print(f"{interrupted_copies} of {CUTS} power cuts interrupted a copy.")
    for title, values in (("Failover", durations), ("Lost rows", losses)):
        print(f"{title}: median {statistics.median(values):.1f} s, maximum {max(values):.1f} s")

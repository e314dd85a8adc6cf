"""Cuts the power of the node that runs PostgreSQL and SQLite, and checks both databases on the standby.

Each writer logs its committed rows in a directory of the host, which no power cut affects. It also holds a
lock there, which reveals a second writer on another node. The old node stays off until the failover has been
checked. It then returns, at first without a network, and becomes the standby for the next round.
"""

import contextlib
import json
import os
import random
import re
import secrets
import shutil
import statistics
import time
from pathlib import Path

import psutil
import pytest

from edgekube.lib.clock import parse_time
from tests.support.e2e.harness import running_lab
from tests.support.registry import Registry
from tests.support.waiting import eventually
from tests.system.apps.real_programs.images import build_image
from tests.system.volumes.databases import RECIPE, Databases, stateful_set

CUTS = int(os.environ.get("CUTS") or 30)
INTERVAL_SECONDS = 15
MAX_ROWS_PER_SECOND = 5
FAILOVER_SECONDS = 120
OFFLINE_BOOT_SECONDS = 15
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"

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
        items = [
            STORAGE_CLASS,
            *(
                stateful_set(name, witness, script=LOCK + script + WRITER, storage_class="standby")
                for name, script in DATABASES.items()
            ),
        ]
        cluster.kubectl("cordon", "node2")
        cluster.kubectl(
            "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        )
        running = Databases(cluster, witness)
        running.wait_for_start(1, seconds=300)
        cluster.kubectl("uncordon", "node2")
        yield running
    shutil.rmtree(tmp_path / "lab/disks")


def is_agent(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return "agent" in process.cmdline()
    return False


def cut_power(lab, node, *, generator, waits_for_copy):
    """Cut a node's power, and return whether it was certainly taking or sending a snapshot."""
    init = psutil.Process(lab.machine(node).handle.pid)
    agent = next(filter(is_agent, init.children(recursive=True)))

    def stop_btrfs():
        # The program runs for only milliseconds. Once it is stopped, the copy cannot end before the power.
        with contextlib.suppress(psutil.NoSuchProcess, OSError):
            children = "".join(
                each.read_text() for each in Path(f"/proc/{agent.pid}/task").glob("*/children")
            )
            for process in map(psutil.Process, map(int, children.split())):
                if process.name() == "btrfs" and step in process.cmdline():
                    process.suspend()
                    return process.status() != psutil.STATUS_ZOMBIE
        return False

    if waits_for_copy:
        step = generator.choice(("snapshot", "send", "send"))
        eventually(stop_btrfs, "a copy has started", seconds=20 * INTERVAL_SECONDS, interval=0.002)
    else:
        time.sleep(generator.uniform(0, INTERVAL_SECONDS))
    lab.cut_power(node)
    return waits_for_copy


def check_database(databases, name, *, node, committed):
    """Check the state in which a database has started, and return the seconds of rows that it has lost."""
    started_on, verdict, count, last = databases.lines(f"{name}.starts")[-1]
    assert (started_on, verdict) == (node, "ok")
    assert count == last, f"{name} has a gap in its rows"
    assert max(committed) - int(last) <= INTERVAL_SECONDS * MAX_ROWS_PER_SECOND
    lost = [moment for number, moment in committed.items() if number > int(last)]
    events = databases.cluster.kubectl("get", "events", f"--field-selector=involvedObject.name=data-{name}-0")
    reports = re.findall(r"Up to (\d+) minutes? of data may be lost. The copy is from (\S+Z)", events)
    minutes, copied_at = max(reports, key=lambda each: each[1])
    if lost:
        assert parse_time(copied_at) <= min(lost)
        assert max(lost) - min(lost) <= int(minutes) * 60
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
        interrupted_copies += cut_power(lab, primary, generator=generator, waits_for_copy=number % 3 != 0)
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
    assert interrupted_copies >= CUTS / 2
    for title, values in (("Failover", durations), ("Lost rows", losses)):
        print(f"{title}: median {statistics.median(values):.1f} s, maximum {max(values):.1f} s")

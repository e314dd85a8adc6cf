"""Damages each file of a server and an agent in turn, and checks that the cluster recovers.

Each case starts from a copy of the data directory of a cluster that was killed while it ran a pod. A case
passes if edgekube repairs itself, or if `edgekube status` fails and prints a command that repairs it. The
cluster must never serve an object with other content than was written.

The environment variable FILES is a regular expression that selects files by their path.
"""

import json
import os
import random
import re
import shutil
import subprocess
import time

import pytest

from edgekube.install.local import sandbox
from edgekube.install.local.up import down, start_supervisor
from edgekube.server.snapshots.folder import saved_snapshots
from tests.support import cluster_logs
from tests.support.e2e.harness import running_cluster
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.system.outages.damage import workload

RESULTS = REPO_ROOT / "build/damage"
RECOVERY_SECONDS = 60
PERSISTENCE_SECONDS = 3
"""The time for which `edgekube status` must show the same command before the test runs it."""
IDENTIFIER = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f]{32,}|[A-Z0-9]{26}")


def empty(file, _rng):
    os.truncate(file, 0)


def truncate(file, rng):
    os.truncate(file, rng.randrange(file.stat().st_size))


def delete(file, _rng):
    file.unlink()


def flip_bit(file, rng):
    """Flip one bit and keep the modification time, because a failing SD card does not update it."""
    before = file.stat()
    content = bytearray(file.read_bytes())
    content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    file.write_bytes(content)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def kill(cluster):
    """Kill all processes of the cluster, so that they cannot clean up their files."""
    if handle := sandbox.find(cluster.options.run_dir, cluster.options.name):
        sandbox.kill(handle)
    down(cluster.options, lambda _: None)


def copy(source, target):
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "--archive", source, target], check=True)


def data_files(root):
    """Return the paths of the server's and the agent's regular files, relative to `root`.

    The file in the pod's volume is left out, because edgekube keeps no checksum of a volume's data.
    """
    return sorted(
        path.relative_to(root)
        for service in ("server", "agent")
        for path in (root / service).rglob("*")
        if path.is_file() and not path.is_symlink() and path.name != workload.NOTE_FILE
    )


def failures(cluster):
    """Return the failures that `edgekube status` reports, followed by the notice of pending checks."""
    result = cluster.edgekube("status", f"--data-dir={cluster.options.data_dir}", "--output=json")
    assert "Traceback" not in result.stderr, result.stderr
    problems = json.loads(result.stdout)["problems"]
    found = [each for each in problems if each["severity"] == "Critical" or each["reason"] == "ChecksPending"]
    assert bool(found) == bool(result.returncode), result.stdout
    return found


def workload_fault(cluster):
    """Return why the cluster does not work, or "" if it accepts writes and serves all data unchanged."""
    return workload.api_fault(cluster) or workload.pod_fault(cluster) or workload.write_fault(cluster)


def recover(cluster):
    """Wait until the cluster works, applying at most one remedy. Return a description of the outcome."""
    started_at = time.monotonic()
    next_status_at = started_at + 8
    applied = proposed = None
    found = []
    while time.monotonic() < started_at + RECOVERY_SECONDS:
        fault = workload_fault(cluster)
        if fault and time.monotonic() < next_status_at:
            time.sleep(0.5)
            continue
        found = failures(cluster)
        if not fault and not found:
            return f"remedy for {applied['reason']}" if applied else "recovered by itself"
        remedy = found[0] if found and is_repair(found[0]["command"]) else None
        if remedy and proposed and remedy["command"] == proposed["command"] and not applied:
            apply(cluster, remedy["command"])
            applied = remedy
            started_at = time.monotonic()
        proposed = remedy
        next_status_at = time.monotonic() + PERSISTENCE_SECONDS
        time.sleep(0 if fault else PERSISTENCE_SECONDS)
    raise AssertionError(f"no recovery: {fault or 'the workload is intact'}. The status reports: {found}")


def is_repair(command):
    """Return whether a suggested command changes something, instead of only showing more information."""
    return bool(command) and not re.search(r"\b(describe|logs|journalctl|status|get)\b", command)


def apply(cluster, command):
    """Run a remedy as the owner would paste it. The test already runs as root."""
    script = f'PATH={workload.BIN}:$PATH; sudo() {{ "$@"; }}; {command}'
    result = cluster.run(["sh", "-ec", script], timeout=180)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"


def run_case(cluster, file, *, damage, rng):
    """Damage one file, start the cluster, and return the outcome. A failure starts with "FAILED"."""
    damage(file, rng)
    try:
        start_supervisor(cluster.options)
        return recover(cluster)
    except (AssertionError, subprocess.TimeoutExpired) as error:
        return f"FAILED: {error}"
    finally:
        kill(cluster)
        cluster_logs.CHECK.collect()


@pytest.mark.timeout(0)
@pytest.mark.parametrize("damage", [empty, truncate, delete, flip_bit], ids=lambda each: each.__name__)
def test_cluster_recovers_from_damage_to_any_file_without_serving_wrong_data(tmp_path, damage):
    seed = int(os.environ.get("SEED") or random.SystemRandom().randrange(1000))
    intact = tmp_path / "intact"
    table = RESULTS / f"{damage.__name__}.txt"
    shutil.rmtree(RESULTS / damage.__name__, ignore_errors=True)
    RESULTS.mkdir(parents=True, exist_ok=True)
    table.write_text(f"Damage: {damage.__name__}, with SEED={seed}\n")
    failed = []
    with running_cluster(tmp_path, name="damage") as cluster:
        root = cluster.options.data_dir
        workload.create(cluster)
        assert recover(cluster) == "recovered by itself"
        eventually(lambda: saved_snapshots(cluster.paths.snapshots), "the server takes its first snapshot")
        kill(cluster)
        copy(root, intact)
        # This is the positive control. Without damage, the cluster needs no remedy.
        assert run_case(cluster, root, damage=lambda *_: None, rng=None) == "recovered by itself"
        for number, path in enumerate(data_files(intact)):
            name = IDENTIFIER.sub("*", str(path))
            if not re.search(os.environ.get("FILES", ""), name):
                continue
            if damage is not delete and not (intact / path).stat().st_size:
                continue
            copy(intact, root)
            for log in cluster.log_files:
                log.unlink()
            outcome = run_case(cluster, root / path, damage=damage, rng=random.Random(f"{seed} {name}"))
            if outcome.startswith("FAILED"):
                failed.append(f"{name}: {outcome}")
                logs = RESULTS / damage.__name__ / f"{number}-{path.name}"
                logs.mkdir(parents=True)
                for log in cluster.log_files:
                    shutil.copy(log, logs)
            with table.open("a") as output:
                print(f"{name:90} {outcome}", file=output)
    assert not failed, f"The logs are in {RESULTS}.\n" + "\n".join(failed)

"""Tests that test processes are isolated from the host, and leave nothing behind."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from edgekube.install.local.sandbox import CGROUPS
from tests.support.isolation import COMMAND_PREFIX

pytestmark = pytest.mark.root


def start(script):
    command = [*COMMAND_PREFIX, "sh", "-ec", script]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)


def test_this_test_runs_in_isolation():
    assert os.getppid() == 1
    assert "\ntests /run tmpfs " in Path("/proc/self/mounts").read_text()


def test_command_has_its_own_namespaces_and_keeps_its_pid_and_exit_code():
    links = [f"/proc/self/ns/{kind}" for kind in ("mnt", "pid", "net")]
    with start(f"echo $$; readlink {' '.join(links)}; touch /run/own /dev/shm/own; exit 7") as process:
        pid, *namespaces = process.stdout.read().split()
    assert (int(pid), process.returncode) == (process.pid, 7)
    assert len({*namespaces, *map(os.readlink, links)}) == 6
    assert not Path("/run/own").exists()
    assert not Path("/dev/shm/own").exists()


def test_orphans_are_reaped():
    script = "orphan=$(sleep 0.1 & echo $!); timeout 60 tail --sleep-interval=0.02 --pid=$orphan -f /dev/null"
    with start(script) as process:
        assert process.wait() == 0


@pytest.mark.parametrize(("send", "number"), [(os.killpg, signal.SIGINT), (os.kill, signal.SIGKILL)])
def test_interrupted_command_leaves_no_frozen_process_and_no_cgroup(send, number):
    is_v2 = (CGROUPS / "cgroup.controllers").exists()
    parent = CGROUPS if is_v2 else CGROUPS / "freezer"
    script = f"""
        mkdir {parent}/ekt-$$
        cd {parent}/ekt-$$
        setsid sleep 1000 &
        echo $! > cgroup.procs
        echo {"1 > cgroup.freeze" if is_v2 else "FROZEN > freezer.state"}
        exec env --default-signal sh -c 'echo ready; while :; do sleep 0.1; done'
    """
    with start(script) as process:
        assert process.stdout.readline() == "ready\n"
        cgroup = parent / f"ekt-{process.pid}"
        assert cgroup.exists()
        send(process.pid, number)
        # The pipe stays open until every process has exited.
        assert process.stdout.read() == ""
    assert not cgroup.exists()

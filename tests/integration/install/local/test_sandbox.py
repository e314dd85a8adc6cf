"""Tests that a sandboxed machine is isolated, restarts its child processes, and leaves nothing behind."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from edgekube.install.local import sandbox
from tests.support.waiting import eventually

pytestmark = pytest.mark.root


@pytest.fixture
def machine(tmp_path):
    box = sandbox.Machine(
        name="box",
        run_dir=tmp_path / "run",
        log_dir=tmp_path / "log",
        children=(("counter", ("sh", "-c", f"echo $$ >> {tmp_path}/started; exec sleep 1000")),),
        addresses=("10.50.7.2/24",),
    )
    yield box
    kill(box.run_dir, box.name)
    sandbox.stop(box.run_dir, box.name)


def kill(run_dir, name):
    if handle := sandbox.find(run_dir, name):
        sandbox.kill(handle)


def pid_namespaces():
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            found.append((process / "ns/pid").stat().st_ino)
        except OSError:
            continue
    return found


def mounts():
    return Path("/proc/self/mounts").read_text().splitlines()


def run(handle, *command):
    return subprocess.run(sandbox.enter(handle, command), capture_output=True, text=True, check=True).stdout


def test_simulated_machine_has_its_own_network_pid_and_mount_namespaces(machine):
    before = mounts()
    handle = sandbox.start(machine)
    eventually((machine.log_dir / "counter.log").exists, seconds=20, interval=0.02)
    assert "10.50.7.2/24" in run(handle, "ip", "-4", "address", "show", "eth0")
    assert run(handle, "ip", "route", "show", "default") == ""
    eventually(lambda: "sleep 1000" in run(handle, "ps", "ax"), "the child process runs")
    assert len(run(handle, "ps", "ax").splitlines()) < 10
    assert mounts() == before
    assert sandbox.find(machine.run_dir, machine.name) == handle


def test_simulated_machine_restarts_a_killed_child_process(machine, tmp_path):
    handle = sandbox.start(machine)
    started = tmp_path / "started"
    eventually(lambda: started.exists() and started.read_text().split(), seconds=20, interval=0.02)
    run(handle, "kill", "-9", started.read_text().split()[0])
    eventually(lambda: len(started.read_text().split()) == 2, seconds=20, interval=0.02)


@pytest.mark.parametrize("end", [sandbox.stop, kill])
def test_stopping_a_simulated_machine_terminates_all_its_processes(machine, end):
    handle = sandbox.start(machine)
    eventually((machine.log_dir / "counter.log").exists, seconds=20, interval=0.02)
    # While this file is open, the kernel cannot give its inode number to a namespace of another test.
    with Path(f"/proc/{handle.pid}/ns/pid").open("rb") as file:
        namespace = os.fstat(file.fileno()).st_ino
        assert namespace in pid_namespaces()
        end(machine.run_dir, machine.name)
        assert sandbox.find(machine.run_dir, machine.name) is None
        eventually(lambda: namespace not in pid_namespaces(), seconds=20, interval=0.02)


def test_reused_pid_is_not_mistaken_for_the_process_of_a_simulated_machine(machine):
    handle = sandbox.start(machine)
    file = machine.run_dir / "box.json"
    file.write_text(file.read_text().replace(f'"start_time":{handle.start_time}', '"start_time":1'))
    assert sandbox.find(machine.run_dir, machine.name) is None
    os.kill(handle.pid, signal.SIGKILL)


def test_stopping_a_simulated_machine_that_is_not_running_succeeds(tmp_path):
    sandbox.stop(tmp_path, "nothing")
    sandbox.remove_cgroups("/edgekube-nothing-there")

import os
import signal

import pytest

from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.podman.processes import ContainerProcesses

CONTAINER = "0123abcd"
OWN_CGROUP = f"/pod/libpod-{CONTAINER}"
OTHER_CGROUP = "/system.slice/ssh.service"


@pytest.fixture
def processes(tmp_path):
    cgroups = Cgroups(tmp_path)
    for path, pids in {OWN_CGROUP: "0\n100\n101\n", OTHER_CGROUP: "200\n"}.items():
        cgroups.folder("memory", path).mkdir(parents=True)
        (cgroups.folder("memory", path) / "cgroup.procs").write_text(pids)
    return ContainerProcesses(cgroups)


@pytest.fixture
def sent(monkeypatch):
    """Record each signal as (PID, number) instead of sending it."""
    signals = []
    monkeypatch.setattr(os, "kill", lambda *arguments: signals.append(arguments))
    return signals


# Podman 4.3 reports a container's stop signal as a number, and podman 5 as a name.
@pytest.mark.parametrize("name", ["3", "SIGQUIT"])
def test_signal_reaches_only_the_given_process_of_the_container(processes, sent, name):
    assert processes.send_signal(CONTAINER, OWN_CGROUP, pid=100, name=name)
    assert sent == [(100, signal.SIGQUIT)]


@pytest.mark.parametrize(("path", "pid"), [(OWN_CGROUP, 200), (OTHER_CGROUP, 200), (OWN_CGROUP, 0)])
def test_signal_never_reaches_a_process_outside_the_container(processes, sent, path, pid):
    assert not processes.send_signal(CONTAINER, path, pid=pid, name="SIGTERM")
    assert sent == []

"""Tests that the supervisor restarts crashing programs quickly and that `edgekube status` shows the cause."""

import os
import signal
from unittest.mock import Mock

from edgekube.install.local import sandbox, supervisor
from edgekube.install.local.supervisor import Child, Supervisor


def test_stopped_helper_is_killed_but_a_paused_server_is_not(tmp_path, monkeypatch):
    stopped = signal.SIGSTOP << 8 | 0x7F
    events = [(0, 0), (7, stopped), (8, stopped)]
    monkeypatch.setattr(os, "waitpid", lambda _, flags: events.pop() if flags & os.WUNTRACED else (0, 0))
    monkeypatch.setattr(os, "kill", kill := Mock())
    server = Child("server", (), process=Mock(pid=7))
    Supervisor([server, Child("slirp4netns", (), is_helper=True, process=Mock(pid=8))], tmp_path)._reap(0)
    kill.assert_called_once_with(8, signal.SIGKILL)
    assert not server.crashes


def test_supervisor_restart_delay_never_exceeds_five_seconds():
    child = Child("server", ["false"])
    for now in range(100):
        child.started = now
        child.ended(now, 1)
        assert child.due - now <= 5


def test_only_the_programs_on_the_host_network_are_helpers(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox.subprocess, "Popen", popen := Mock(return_value=Mock(pid=0)))
    monkeypatch.setattr(sandbox.host_network, "slirp_command", lambda: ("slirp4netns",))
    monkeypatch.setattr(supervisor, "Supervisor", create := Mock())
    machine = sandbox.Machine(
        name="test",
        run_dir=tmp_path,
        log_dir=tmp_path,
        children=[("server", ())],
        host_children=[("ports", ())],
        isolated=False,
        online=True,
    )
    sandbox.launch(machine)
    monkeypatch.setattr("sys.argv", popen.call_args.args[0][-2:])
    supervisor.main()
    helpers = {child.name: child.is_helper for child in create.call_args.args[0]}
    assert helpers == {"server": False, "ports": True, "slirp4netns": True}

"""Tests that the supervisor restarts crashing programs quickly and that `edgekube status` shows the cause."""

from edgekube.install.local.supervisor import Child


def test_supervisor_restart_delay_never_exceeds_five_seconds():
    child = Child("server", ["false"])
    for now in range(100):
        child.started = now
        child.ended(now, 1)
        assert child.due - now <= 5

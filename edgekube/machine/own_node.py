"""Lets the node of `edgekube up` join again after its Node was deleted."""

import contextlib
import os
import signal
from pathlib import Path

from edgekube.config.paths import AgentPaths
from edgekube.machine.sandbox import MachineRef
from edgekube.provision.systemd import RestartUnit
from edgekube.provision.units import unit_name

AGENT = b"\0edgekube.cli.main\0agent\0"


def forget_membership(paths: AgentPaths, machine: MachineRef | None) -> bool:
    """
    Delete what the node joined with and end its agent, which joins when `machine` (None: systemd) starts it again.

    Returns whether there was a membership. Only who is root on the server's own machine gets here: any
    other board stays out until an administrator gives it a token.
    """
    try:
        paths.membership.unlink()
    except FileNotFoundError:
        return False
    if machine is None:
        RestartUnit(unit_name("agent")).apply()
        return True
    for pid in _children(machine.pid):
        with contextlib.suppress(OSError):
            if AGENT in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGTERM)
    return True


def _children(pid: int) -> list[int]:
    try:
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []

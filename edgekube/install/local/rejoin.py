"""Let the node that `edgekube up` started join again after its Node object was deleted."""

import contextlib
import os
import signal
from pathlib import Path

from edgekube.config.paths import AgentPaths
from edgekube.install.local.sandbox import MachineRef
from edgekube.install.systemd import RestartUnit
from edgekube.install.units import unit_name
from edgekube.lib.filesystem.mirrored import remove_mirrored

AGENT_CMDLINE = b"\0edgekube.cli.main\0agent\0"


def forget_membership(paths: AgentPaths, machine: MachineRef | None) -> bool:
    """Delete the record that this node has joined, and restart the agent so that it joins again.

    This works only for root on the machine that runs the server. A node on any other machine needs a new join
    token from an administrator.

    Args:
        paths: The paths of the agent's files.
        machine: The supervisor process that restarts the agent, or None if systemd runs the agent.

    Returns:
        True if the record existed.
    """
    if not paths.membership.exists():
        return False
    remove_mirrored(paths.membership)
    if machine is None:
        RestartUnit(unit_name("agent")).apply()
        return True
    for pid in _children(machine.pid):
        with contextlib.suppress(OSError):
            if AGENT_CMDLINE in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGTERM)
    return True


def _children(pid: int) -> list[int]:
    try:
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []

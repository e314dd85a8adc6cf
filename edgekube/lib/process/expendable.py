"""Identifies the programs that copy data in the background, which must give their memory up before pods do.

Such a program has `EXPENDABLE` in its environment, and an oom_score_adj of 1000 for the kernel's OOM killer.
The agent evicts pods long before the kernel acts, so it kills these programs itself. It searches /proc,
because a server on the same board runs them too.
"""

import os
import signal
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType

_VARIABLE = "EDGEKUBE_EXPENDABLE"
EXPENDABLE = MappingProxyType({_VARIABLE: "1"})
LAUNCHER = ("choom", "--adjust=1000", "--")
"""The start of a command that sets the oom_score_adj."""
KILLED = -signal.SIGKILL
"""The exit code of a program that the agent or the kernel has killed."""


def killed_message(program: str, machine: str = "node") -> str:
    """Return the explanation for the exit code KILLED."""
    return (
        f"{program} was killed, probably because its {machine} was low on memory. If this repeats, "
        "move pods off that machine or reduce their memory usage"
    )


def kill_expendable(proc: Path, *, limit: int | None) -> int:
    """Kill the newest `limit` expendable programs, or all if it is None. Return their number."""
    found = []
    for folder in proc.glob("[0-9]*"):
        with suppress(OSError, IndexError):  # The process has exited.
            if (folder / "oom_score_adj").read_bytes() == b"1000\n":
                fields = (folder / "stat").read_bytes().rpartition(b") ")[2].split()
                parent, started_at = fields[1], fields[19]  # See proc_pid_stat(5).
                if _is_expendable(folder, proc / parent.decode(), own=proc / "self"):
                    found.append((int(started_at), int(folder.name)))
    victims = sorted(found, reverse=True)[:limit]
    for _, pid in victims:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    return len(victims)


def _is_expendable(process: Path, parent: Path, *, own: Path) -> bool:
    """Check the variable, and exclude other users and pods, which could also set it.

    The parent of a pod's process is either in another cgroup, or has the container's root directory.
    """
    return (
        (process / "ns/pid").samefile(own / "ns/pid")
        and (process / "cgroup").read_bytes() == (parent / "cgroup").read_bytes()
        and (parent / "root").samefile(own / "root")
        and parent.stat().st_uid == os.geteuid()
        and f"{_VARIABLE}=1".encode() in (process / "environ").read_bytes().split(b"\0")
    )

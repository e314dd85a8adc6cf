"""Starts the helper programs that must give their memory up before pods do, and kills them.

A command that begins with `BACKGROUND` or `URGENT` is *expendable*. It joins the helpers' cgroup, and gets a
low I/O priority, an oom_score_adj of 1000 and a marker in its environment. The agent evicts pods long before
the kernel's OOM killer acts, so it kills these programs itself. It finds them in /proc.

The agent creates `FOLDER`. Its path is fixed, because a server on the same board uses it too. On a machine
without an agent, the programs stay in their parent's cgroup. So do those of a server that systemd confines.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

FOLDER = Path("/run/edgekube-node/helpers")
"""Holds `LOCK_FILE`, and a link to the helpers' cgroup in each hierarchy."""
LOCK_FILE = "jobs.lock"
"""Each heavy job holds a shared flock(2) on it. It contains the monotonic time of the last kill, if any."""
KILLED = -signal.SIGKILL
"""The exit code of a program that the agent or the kernel has killed."""

_VARIABLE = "EDGEKUBE_EXPENDABLE"
_KILL_ORDER = ("background", "urgent")
_SCRIPT = f"""\
{{ for file in "$0"/*/cgroup.procs; do echo 0 >"$file"; done; echo 1000 >/proc/self/oom_score_adj; }} 2>&-
export {_VARIABLE}="$1"
shift
exec ionice --ignore "$@"
"""

BACKGROUND = ("sh", "-c", _SCRIPT, str(FOLDER), "background", "--class=idle", "--")
"""The start of a command that no app waits for. Put it before any switch to another user."""
URGENT = ("sh", "-c", _SCRIPT, str(FOLDER), "urgent", "--class=best-effort", "--classdata=7", "--")
"""Like `BACKGROUND`, but the program is killed later, and a busy pod cannot keep it from using the disk."""


def join_before_chroot() -> None:
    """Do the part of the launchers' work that needs /sys and /proc. Call this between fork and exec."""
    settings = [(f"{FOLDER}/{name}/cgroup.procs", b"0") for name in _hierarchies()]
    for path, value in (*settings, ("/proc/self/oom_score_adj", b"1000")):
        with suppress(OSError):
            os.write(os.open(path, os.O_WRONLY), value)  # exec closes the descriptor.


def _hierarchies() -> list[str]:
    with suppress(OSError):
        return [each.name for each in FOLDER.iterdir()]
    return []


def killed_message(program: str, machine: str = "node") -> str:
    """Return the explanation for the exit code KILLED."""
    return (
        f"{program} was killed, probably because its {machine} was low on memory. If this repeats, "
        "move pods off that machine or reduce their memory usage"
    )


def kill_expendable(proc: Path, folder: Path, *, limit: int | None) -> int:
    """Kill `limit` expendable programs, or all if it is None. Return their number.

    Background programs go before urgent ones. Within each group, the newest goes first, so that the older of
    two jobs that do not fit together can finish. `folder` is the machine's `FOLDER`.
    """
    members = set[str]()
    for file in folder.glob("*/cgroup.procs"):
        with suppress(OSError):
            members.update(file.read_text().split())
    found = []
    for process in proc.glob("[0-9]*"):
        with suppress(OSError, IndexError):  # The process has exited.
            if (process / "oom_score_adj").read_bytes() == b"1000\n":
                fields = (process / "stat").read_bytes().rpartition(b") ")[2].split()
                parent, started_at = fields[1], fields[19]  # See proc_pid_stat(5).
                if _is_helper(process, proc / parent.decode(), own=proc / "self", members=members):
                    environment = (process / "environ").read_bytes().split(b"\0")
                    found += [
                        (-rank, int(started_at), int(process.name))
                        for rank, value in enumerate(_KILL_ORDER)
                        if f"{_VARIABLE}={value}".encode() in environment
                    ]
    victims = sorted(found, reverse=True)[:limit]
    for *_, pid in victims:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    if victims:
        with suppress(OSError), (folder / LOCK_FILE).open("r+") as lock:
            lock.write(f"{time.monotonic():<32}")
    return len(victims)


def _is_helper(process: Path, parent: Path, *, own: Path, members: set[str]) -> bool:
    """Exclude other users and pods, which could also set the marker.

    The parent of a pod's process is either in another cgroup, or has the container's root directory.
    """
    return (
        (process / "ns/pid").samefile(own / "ns/pid")
        and (process.name in members or (process / "cgroup").read_bytes() == (parent / "cgroup").read_bytes())
        and (parent / "root").samefile(own / "root")
        and parent.stat().st_uid == os.geteuid()
    )

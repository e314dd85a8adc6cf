"""Starts the helper programs that must give their memory up before pods do, and kills them.

A command that begins with `BACKGROUND`, `URGENT` or `SERVICE` is *expendable*. It gets a low I/O priority, an
oom_score_adj of 1000 and a marker in its environment. Unless it is a service, it also joins the cgroup of its
group. The agent evicts pods long before the kernel's OOM killer acts, so it kills these programs itself. It
finds them in /proc.

The agent creates `FOLDER`. Its path is fixed, because a server on the same board uses it too. On a machine
without an agent, the programs stay in their parent's cgroup. So do those of a server that systemd confines.
"""

import math
import os
import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

FOLDER = Path("/run/edgekube-node/helpers")
"""Holds `LOCK_FILE`, and a link to the helpers' cgroup in each hierarchy."""
LOCK_FILE = "jobs.lock"
"""Each heavy job holds a shared flock(2) on it. It contains the monotonic time of the last kill, if any."""
KILLED = -signal.SIGKILL
"""The exit code of a program that the agent or the kernel has killed."""

BACKGROUND_GROUP = "background"
URGENT_GROUP = "urgent"
"""These two groups each have a cgroup of the same name, inside that of the helpers."""
SERVICE_GROUP = "service"
YIELD_SECONDS = 30.0
"""The time for which background programs give way to newer urgent ones. It covers one shortage of memory."""
YIELD_INTERVAL_SECONDS = 86400.0
"""The time until they give way again, in which even the longest backup can finish."""

_YIELD_FILE = "yielded-at"
_VARIABLE = "EDGEKUBE_EXPENDABLE"
_SCRIPT = f"""\
for file in "$0"/*/"$1"/cgroup.procs; do echo 0 >"$file"; done 2>&-
echo 1000 2>&- >/proc/self/oom_score_adj
export {_VARIABLE}="$1"
shift
exec ionice --ignore "$@"
"""

BACKGROUND = ("sh", "-c", _SCRIPT, str(FOLDER), BACKGROUND_GROUP, "--class=idle", "--")
"""The start of a command that no app waits for. Put it before any switch to another user."""
URGENT = ("sh", "-c", _SCRIPT, str(FOLDER), URGENT_GROUP, "--class=best-effort", "--classdata=7", "--")
"""Like `BACKGROUND`, but the program is killed later, and a busy pod cannot keep it from using the disk."""
SERVICE = ("sh", "-c", _SCRIPT, str(FOLDER), SERVICE_GROUP, "--class=best-effort", "--classdata=7", "--")
"""The start of a command that serves users or other jobs. No job can cause it to be killed or limited."""


@dataclass(frozen=True, slots=True, order=True, kw_only=True)
class _Helper:
    started_at: int
    pid: int
    group: str


def join_before_chroot() -> None:
    """Do the part of the launchers' work that needs /sys and /proc. Call this between fork and exec.

    All programs in a sandbox work on volumes, and share the cgroup of the background programs.
    """
    settings = [(f"{FOLDER}/{name}/{BACKGROUND_GROUP}/cgroup.procs", b"0") for name in _hierarchies()]
    for path, value in (*settings, ("/proc/self/oom_score_adj", b"1000")):
        with suppress(OSError):
            os.write(os.open(path, os.O_WRONLY), value)  # exec closes the descriptor.


def _hierarchies() -> list[str]:
    with suppress(OSError):
        return [each.name for each in FOLDER.iterdir()]
    return []


def held_bytes(cgroup: Path, *, with_tmpfs: bool) -> int:
    """Return the memory of a cgroup without its page cache, or 0 if that is unknown.

    `with_tmpfs` includes files in memory, which can outlast the programs that wrote them.
    """
    with suppress(OSError):
        words = (cgroup / "memory.stat").read_text().split()
        sizes = dict(zip(words[::2], words[1::2], strict=False))
        names = ("anon", "rss", "shmem") if with_tmpfs else ("anon", "rss")  # cgroup v1 has `rss`.
        return sum(int(sizes.get(name, 0)) for name in names)
    return 0


def killed_message(program: str, machine: str = "node") -> str:
    """Return the explanation for the exit code KILLED."""
    return (
        f"{program} was killed, probably because its {machine} was low on memory. If this repeats, "
        "move pods off that machine or reduce their memory usage"
    )


def kill_expendable(proc: Path, folder: Path, *, limit: int | None) -> int:
    """Kill `limit` programs of jobs, or all if it is None. Kill services instead if no job runs.

    `folder` is the machine's `FOLDER`. Return the number of killed programs.
    """
    now = time.monotonic()
    seconds_since_yield = math.inf
    with suppress(OSError, ValueError):
        seconds_since_yield = now - float((folder / _YIELD_FILE).read_text())
    is_due = seconds_since_yield >= YIELD_INTERVAL_SECONDS
    found = _find_helpers(proc, folder)
    victims = _plan_kills(found, may_yield=is_due or seconds_since_yield < YIELD_SECONDS)[:limit]
    for victim in victims:
        with suppress(OSError):
            os.kill(victim.pid, signal.SIGKILL)
    if is_due and set(victims) != set(_plan_kills(found, may_yield=False)[:limit]):
        with suppress(OSError):
            (folder / _YIELD_FILE).write_text(str(now))
    if victims:
        with suppress(OSError), (folder / LOCK_FILE).open("r+") as lock:
            lock.write(f"{now:<32}")
    return len(victims)


def _plan_kills(helpers: Sequence[_Helper], *, may_yield: bool) -> list[_Helper]:
    """Return the programs in the order in which they are killed.

    The newest goes first, so that the older of two jobs that do not fit together can finish. If `may_yield`,
    background programs go before urgent ones. That must be rare, or a pull that never fits would end every
    backup.
    """
    jobs = [each for each in helpers if each.group != SERVICE_GROUP]
    return sorted(
        jobs or helpers, key=lambda each: (may_yield and each.group == BACKGROUND_GROUP, each), reverse=True
    )


def _find_helpers(proc: Path, folder: Path) -> list[_Helper]:
    members = set[str]()
    for file in folder.glob("*/*/cgroup.procs"):
        with suppress(OSError):
            members.update(file.read_text().split())
    found: list[_Helper] = []
    for process in proc.glob("[0-9]*"):
        with suppress(OSError, IndexError):  # The process has exited.
            if (process / "oom_score_adj").read_bytes() == b"1000\n":
                fields = (process / "stat").read_bytes().rpartition(b") ")[2].split()
                parent, started_at = fields[1], fields[19]  # See proc_pid_stat(5).
                if _is_helper(process, proc / parent.decode(), own=proc / "self", members=members):
                    environment = (process / "environ").read_bytes().split(b"\0")
                    found += [
                        _Helper(started_at=int(started_at), pid=int(process.name), group=group)
                        for group in (BACKGROUND_GROUP, URGENT_GROUP, SERVICE_GROUP)
                        if f"{_VARIABLE}={group}".encode() in environment
                    ]
    return found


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

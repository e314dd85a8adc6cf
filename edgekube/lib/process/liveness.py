"""Distinguishes a program that hangs from one that is slow.

A timeout alone cannot do that. While a response is late, this module therefore samples the states of the
program's threads (see proc_pid_stat(5)). A slow program is running or waiting for the disk.
"""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from edgekube.lib.aio import race
from edgekube.lib.problems import Problem

T = TypeVar("T")

Probe = Callable[[], Coroutine[Any, Any, None]]
"""Returns when the program has responded. It must not cause disk writes or depend on another machine."""

RUNNING = "R"
SLEEPING = "S"
WAITING_FOR_DISK = "D"
STOPPED = "T"
SAMPLE_SECONDS = 1.0
SAMPLES_BETWEEN_PROBES = 10
MAX_INACTIVE_SAMPLES = 30
"""Samples are counted instead of seconds, so that a pause of the whole machine is not a hang."""
MAX_RUNNING_SAMPLES = 600
"""A program that runs for this long without responding to one probe is in an endless loop."""


class CommandHung(OSError):
    """A short-lived program was killed because it hung."""


async def unless_hung(pid: int, work: Coroutine[Any, Any, T], *, name: str) -> T:
    """Return the result of `work`, which waits for a process. Raise CommandHung if that stays stopped."""

    async def kill_if_hung() -> NoReturn:
        await wait_until_hung(pid, None)
        kill_with_workers(pid)
        raise CommandHung(f"{name} hung and was killed")

    return await race(work, kill_if_hung())


def kill_with_workers(pid: int) -> None:
    """Kill a hung process, and its children that are stopped or run the same program.

    They might not notice the exit of their parent, and would keep its ports and pipes.
    """
    name = _name_of(pid)
    workers = [each for each in children_of(pid) if _name_of(each) == name or STOPPED in thread_states(each)]
    for each in (pid, *workers):
        with suppress(ProcessLookupError):
            os.kill(each, signal.SIGKILL)


async def wait_until_hung(pid: int, probe: Probe | None, *, extra_pause_seconds: float = 0) -> None:
    """Return when a process hangs. Without a probe, only a stopped process or child is detected.

    `extra_pause_seconds` is added to the time between two probes.
    """
    while True:
        await asyncio.sleep(SAMPLES_BETWEEN_PROBES * SAMPLE_SECONDS + extra_pause_seconds)
        if await race(probe() if probe else _wait_while_stopped(pid), _confirm_hang(pid)):
            return


async def probe_connection(connect: Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]) -> None:
    """Wait until a server reacts to an empty connection. The kernel accepts it even if the server hangs."""
    with suppress(OSError):  # The cause may lie in this process, such as too many open files.
        reader, writer = await connect
        with closing(writer):
            writer.write_eof()
            await reader.read(1)


class DiskWaits:
    """Finds the threads of this process and its descendants that are stuck. They cannot be killed."""

    def __init__(self) -> None:
        self._waiting: set[tuple[int, str, bytes]] = set()

    def find(self) -> Iterator[Problem]:
        """Yield a problem for each program that has been in one wait for a disk since the previous call."""
        previous = self._waiting
        self._waiting = set(_disk_waits(os.getpid()))
        for name in sorted({_name_of(pid).strip() for pid, _, _ in previous & self._waiting}):
            message = f"The program {name.decode(errors='replace')} keeps waiting for a disk."
            yield Problem(reason="DiskHanging", message=message)


def _disk_waits(pid: int) -> Iterator[tuple[int, str, bytes]]:
    """Yield the process, the ID and the context switch counters of each thread that waits for a disk."""
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            if b"\nState:\tD" in (status := (thread / "status").read_bytes()):
                yield pid, thread.name, status.partition(b"\nvoluntary_ctxt_switches")[2]
    for child in children_of(pid):
        yield from _disk_waits(child)


def transferred_bytes(pid: int) -> int:
    """Return the number of bytes that a process has read and written, or 0. See proc_pid_io(5)."""
    with suppress(OSError):
        _, read, _, written, *_ = Path(f"/proc/{pid}/io").read_bytes().split()
        return int(read) + int(written)
    return 0


def thread_states(pid: int) -> set[str]:
    """Return the states of the threads of a process, or an empty set if it does not exist."""
    states = set()
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            states.add((thread / "stat").read_bytes().rpartition(b") ")[2][:1].decode())
    return states


def children_of(pid: int) -> list[int]:
    """Return the IDs of the processes that the main thread of a process has started, oldest first."""
    with suppress(OSError):
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split()]
    return []


def _name_of(pid: int) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_bytes()
    return b""


def _states_with_children(pid: int) -> set[str]:
    return thread_states(pid).union(*map(thread_states, children_of(pid)))


async def _wait_while_stopped(pid: int) -> None:
    while STOPPED in _states_with_children(pid):  # noqa: ASYNC110 - asyncio has no such event
        await asyncio.sleep(SAMPLE_SECONDS)


async def _confirm_hang(pid: int) -> bool:
    inactive = 0
    running = 0
    while inactive < MAX_INACTIVE_SAMPLES and running < MAX_RUNNING_SAMPLES:
        await asyncio.sleep(SAMPLE_SECONDS)
        states = _states_with_children(pid)
        if not states or WAITING_FOR_DISK in states:
            inactive = 0
            running = 0
        elif RUNNING in states and STOPPED not in states:
            inactive = 0
            running += 1
        else:
            inactive += 1
    return True

"""Runs the pulls, copies, backups and other heavy jobs of a machine one at a time.

The jobs share a file lock, so those of a server on the same board count too. The kernel releases the lock of
a process that crashes. On a machine without an agent, the file is missing and no job waits.
"""

import asyncio
import fcntl
import math
import os
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress

from edgekube.lib.process.expendable import FOLDER, LOCK_FILE

URGENT_WAIT_SECONDS = 20.0
"""The time for which a heavy job waits for others if an app or a user needs its result."""
PAUSE_SECONDS = 10.0
"""The time after a kill in which no heavy job starts, because it would take the memory that was freed."""
POLL_SECONDS = 0.25


@asynccontextmanager
async def heavy_job(*, wait_seconds: float) -> AsyncIterator[None]:
    """Wait until no other heavy job runs on this machine, and count as one until the context exits.

    After `wait_seconds`, the job starts next to the others. Jobs that depend on each other therefore cannot
    deadlock, and a long job cannot keep an app down. Never enter this context while a pod is frozen.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + wait_seconds
    with ExitStack() as stack:
        with suppress(OSError):
            lock = os.open(FOLDER / LOCK_FILE, os.O_RDONLY)
            stack.callback(os.close, lock)
            while not _try_start(lock, overdue_seconds=clock() - deadline):  # noqa: ASYNC110 - flock has no event
                await asyncio.sleep(POLL_SECONDS)
        yield


def _try_start(lock: int, *, overdue_seconds: float) -> bool:
    killed_at = -math.inf
    with suppress(ValueError):
        killed_at = float(os.pread(lock, 32, 0))
    # Repeated kills must not block a job forever. It then starts, and its failure is reported.
    if 0 <= time.monotonic() - killed_at < PAUSE_SECONDS and overdue_seconds < PAUSE_SECONDS:
        return False
    try:
        if overdue_seconds < 0:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True

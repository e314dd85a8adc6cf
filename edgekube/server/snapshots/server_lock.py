"""Ensure that only one server or restore uses a server's directory at a time.

The lock is a POSIX record lock, because fcntl(2) reports which process holds such a lock. A restore can
therefore stop the server regardless of whether systemd, `edgekube up` or another supervisor runs it. The
supervisor keeps restarting the server, which succeeds as soon as the restore releases the lock.
"""

import fcntl
import os
import signal
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.files import private_folder

FLOCK = struct.Struct("hhqqi4x")
"""The layout of `struct flock`: the type, whence, start, length and process ID."""
STOP_TIMEOUT_SECONDS = 45.0
"""The time that a server gets to exit before it is killed."""
POLL_SECONDS = 0.05


@contextmanager
def exclusive_use(paths: ServerPaths, *, stop_server: bool = False) -> Iterator[None]:
    """Hold the lock of a server's directory.

    Args:
        paths: The paths of the server's files.
        stop_server: Whether to terminate the process that holds the lock.

    Raises:
        StoreUnavailable: Another process holds the lock.
    """
    private_folder(paths.root)
    handle = os.open(paths.root / "server-lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if not (_try_lock(handle) or (stop_server and _take_over(handle))):
            raise StoreUnavailable(
                f"{paths.root} is in use by a server or a restore. Stop the server first. "
                "`edgekube backup restore` does that if you add --restart"
            )
        yield
    finally:
        os.close(handle)


def _try_lock(handle: int) -> bool:
    try:
        fcntl.lockf(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


def _take_over(handle: int) -> bool:
    """Terminate each process that holds the lock, and return whether this process has acquired it."""
    started = time.monotonic()
    terminated = set()
    while (waited := time.monotonic() - started) < 2 * STOP_TIMEOUT_SECONDS:
        query = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
        *_, pid = FLOCK.unpack(fcntl.fcntl(handle, fcntl.F_GETLK, query))
        is_overdue = waited > STOP_TIMEOUT_SECONDS
        # The ID is 0 if the lock is free, or if its holder is outside this PID namespace.
        if pid > 0 and (is_overdue or pid not in terminated):
            terminated.add(pid)
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL if is_overdue else signal.SIGTERM)
        if _try_lock(handle):
            return True
        time.sleep(POLL_SECONDS)
    return False

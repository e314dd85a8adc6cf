"""The interface to a machine's wall clock, with a Linux implementation and a fake."""

import ctypes
import errno
import time
from pathlib import Path
from typing import Protocol

from edgekube.lib.libc import libc

INITIAL_PID_NAMESPACE = 0xEFFFFFFC
"""The inode number of the initial PID namespace (PROC_PID_INIT_INO)."""
MAX_ERROR_MICROSECONDS = 16_000_000
"""The maximum error that the kernel reports for an unsynchronized clock. timedatectl uses the same threshold.
"""


class SystemClock(Protocol):
    """The interface for reading and setting the wall clock."""

    def now(self) -> float:
        """Return the current time in Unix seconds."""
        ...

    def is_synchronized(self) -> bool:
        """Return whether NTP or a similar service keeps the clock synchronized."""
        ...

    def step(self, seconds: float) -> None:
        """Move the clock forward by `seconds`, or backward if the value is negative.

        Raises:
            OSError: The clock cannot be set.
        """
        ...


class _Timex(ctypes.Structure):
    """The first fields of struct timex (adjtimex(2)), with padding for the rest."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("rest", ctypes.c_long * 32),
    )


class LinuxClock:
    """The kernel's wall clock, CLOCK_REALTIME."""

    def now(self) -> float:
        """Return the current time in Unix seconds."""
        return time.time()

    def is_synchronized(self) -> bool:
        """Return whether the kernel considers the clock synchronized."""
        state = _Timex()
        result = libc().adjtimex(ctypes.byref(state))
        return bool(result >= 0 and state.maxerror < MAX_ERROR_MICROSECONDS)

    def step(self, seconds: float) -> None:
        """Move the clock by `seconds`.

        Raises:
            PermissionError: The process runs in a container or in isolated namespaces, where this would
                change the host's clock.
        """
        if Path("/proc/self/ns/pid").stat().st_ino != INITIAL_PID_NAMESPACE:
            raise PermissionError(
                errno.EPERM,
                "cannot set the clock from a container, because that would change the host's clock",
            )
        time.clock_settime(time.CLOCK_REALTIME, time.time() + seconds)

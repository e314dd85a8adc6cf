"""A machine's wall clock: the port, the kernel's, and one in memory."""

import ctypes
import errno
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

INITIAL_PID_NAMESPACE = 0xEFFFFFFC
"""Its inode number (PROC_PID_INIT_INO)."""
MAX_ERROR_MICROSECONDS = 16_000_000
"""The kernel's estimate of a clock that nothing keeps right; timedatectl judges by the same."""


class SystemClock(Protocol):
    """The wall clock, in Unix seconds."""

    def now(self) -> float:
        """Return the time."""
        ...

    def is_synchronized(self) -> bool:
        """Tell whether NTP or the like keeps it right."""
        ...

    def step(self, seconds: float) -> None:
        """Set it forward, or back if negative; raises OSError."""
        ...


class _Timex(ctypes.Structure):
    """The beginning of struct timex (adjtimex(2)), and room for the rest."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("rest", ctypes.c_long * 32),
    )


class LinuxClock:
    """CLOCK_REALTIME."""

    def now(self) -> float:
        """Return the time."""
        return time.time()

    def is_synchronized(self) -> bool:
        """Ask the kernel."""
        state = _Timex()
        answer = ctypes.CDLL(None).adjtimex(ctypes.byref(state))
        return bool(answer >= 0 and state.maxerror < MAX_ERROR_MICROSECONDS)

    def step(self, seconds: float) -> None:
        """Set the clock; raises PermissionError in a sandbox or container, where the kernel would set the host's."""
        if Path("/proc/self/ns/pid").stat().st_ino != INITIAL_PID_NAMESPACE:
            raise PermissionError(errno.EPERM, "it is the clock of this container's host")
        time.clock_settime(time.CLOCK_REALTIME, time.time() + seconds)


@dataclass(slots=True, kw_only=True)
class FakeClock:
    """A clock that is `offset` seconds ahead of the machine's."""

    offset: float = 0.0
    synchronized: bool = False

    def now(self) -> float:
        """Return the time."""
        return time.time() + self.offset

    def is_synchronized(self) -> bool:
        """Return what it was given."""
        return self.synchronized

    def step(self, seconds: float) -> None:
        """Change the offset."""
        self.offset += seconds

"""Provides the C library, for the system calls that Python's standard library lacks.

Some of them are missing only from builds of Python that are compiled against an old C library, such as those
of conda-forge.
"""

import ctypes
import os
from functools import cache
from pathlib import Path

TCP_NOTSENT_LOWAT = 25
"""The socket option that limits the unsent bytes in the kernel's queue. See tcp(7)."""
_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN = 434
"""The system call number on both ARM and x86. glibc has a wrapper only from version 2.36."""


@cache
def libc() -> ctypes.CDLL:
    """Return the C library. After a failed call, `ctypes.get_errno` returns the error number.

    It is loaded only once, because each `ctypes.CDLL` creates a class that only a garbage collection frees.
    """
    return ctypes.CDLL(None, use_errno=True)


def check_result(result: int, path: Path | None = None) -> int:
    """Return the result of a C function. If it is negative, raise an OSError that names `path`."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), path and str(path))
    return result


def memfd_create(name: str) -> int:
    """Create a file in memory, and return its descriptor. Child processes do not inherit it.

    Raises:
        OSError: memfd_create(2) has failed.
    """
    return check_result(libc().memfd_create(name.encode(), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process, even after its pid is reused.

    Raises:
        ProcessLookupError: The process does not exist.
    """
    return check_result(libc().syscall(_SYS_PIDFD_OPEN, pid, 0))

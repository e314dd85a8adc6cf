"""Provides the C library, for the system calls that Python's standard library lacks."""

import ctypes
import os
from functools import cache
from pathlib import Path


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

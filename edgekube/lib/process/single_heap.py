"""Makes the C library keep one heap for all threads, where glibc makes one a thread and rarely gives any back."""

import asyncio
import ctypes

TRIM_SECONDS = 30.0
M_ARENA_MAX = -8
"""Of mallopt(3), from malloc.h."""


def share_between_threads() -> None:
    """Set it for threads that start from now on; without glibc, whose setting it is, do nothing."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_ARENA_MAX, 1)


async def keep_trimmed() -> None:
    """Give free pages within the heap back now and then, until cancelled: a start or a long list leaves many."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while trim is not None:
        await asyncio.sleep(TRIM_SECONDS)
        trim(0)

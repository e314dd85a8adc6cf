"""When Python's collector of cycles runs in the server: nobody is answered meanwhile."""

import asyncio
import gc
import sys
import time
from collections.abc import Mapping

YOUNG = 2_000
MIDDLE = 0
OLD = 150
"""
The thresholds of the generations (gc.set_threshold); the first two keep their collections short. An API object is some
100 containers and no cycle: Python's own figures have a fleet's objects walked again and again.
"""
NEVER = 1 << 30
GROWTH = 1.1
URGENT_GROWTH = 1.5
"""How many times the blocks of the last full collection make the next one worth its pause: when idle, and at once."""
LOOK_SECONDS = 5.0
IDLE_SHARE = 0.1
"""The event loop is idle if it worked for less than that share of so many seconds."""


def configure() -> "FullCollections":
    """Set it for this process."""
    gc.callbacks.append(collections := FullCollections())
    gc.collect()
    gc.freeze()  # Modules stay for good, and are half of what a full collection would walk.
    return collections


class FullCollections:
    """
    Allows a full collection, which cannot be done in pieces, only when the heap has grown; if it can wait, when idle.

    Python goes by how many objects grew old, even if all are freed since, as the items of a long list are. And the
    heap grows when most is asked of the server, by objects that are no garbage.
    """

    def __init__(self) -> None:
        self._blocks = 0
        self._is_due = False

    def __call__(self, phase: str, info: Mapping[str, int]) -> None:
        """Follow the collections (gc.callbacks)."""
        # The count is 0 after a full collection. Counting blocks takes too long to do it every time.
        if phase != "stop" or info["generation"] == 0 or gc.get_count()[2] % OLD:
            return
        blocks = sys.getallocatedblocks()
        self._blocks = blocks if info["generation"] == 2 else min(blocks, self._blocks)
        self._is_due = blocks >= self._blocks * GROWTH
        gc.set_threshold(YOUNG, MIDDLE, OLD if blocks >= self._blocks * URGENT_GROWTH else NEVER)

    def collect_when_idle(self, loop: asyncio.AbstractEventLoop, worked: float = 0.0) -> None:
        """Look every LOOK_SECONDS from now on; `worked` is the thread's CPU time at the last look."""
        if self._is_due and time.thread_time() - worked < IDLE_SHARE * LOOK_SECONDS:
            gc.collect()
        loop.call_later(LOOK_SECONDS, self.collect_when_idle, loop, time.thread_time())

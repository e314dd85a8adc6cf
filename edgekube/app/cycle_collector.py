"""When Python's collector of cycles runs in the server: nobody is answered meanwhile."""

import gc
import sys
from collections.abc import Mapping

YOUNG, MIDDLE, OLD = 2_000, 0, 150
"""
The thresholds of the generations (gc.set_threshold); the first two keep their collections short. An API object is some
100 containers and no cycle: Python's own figures have a fleet's objects walked again and again.
"""
NEVER = 1 << 30
GROWTH = 1.1
"""How many times the blocks of the last full collection make the next one worth its pause."""


def configure() -> None:
    """Set it for this process."""
    gc.callbacks.append(_FullCollections())
    gc.collect()
    gc.freeze()  # Modules stay for good, and are half of what a full collection would walk.


class _FullCollections:
    """
    Allows a full collection, which cannot be done in pieces, only when the heap has grown.

    Python goes by how many objects grew old, even if all are freed since, as the items of a long list are.
    """

    def __init__(self) -> None:
        self._blocks = 0

    def __call__(self, phase: str, info: Mapping[str, int]) -> None:
        # The count is 0 after a full collection. Counting blocks takes too long to do it every time.
        if phase != "stop" or info["generation"] == 0 or gc.get_count()[2] % OLD:
            return
        blocks = sys.getallocatedblocks()
        self._blocks = blocks if info["generation"] == 2 else min(blocks, self._blocks)
        gc.set_threshold(YOUNG, MIDDLE, OLD if blocks >= self._blocks * GROWTH else NEVER)

"""Threads for long computations in Python, beside which the event loop stays quick."""

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, TypeVar

from edgekube.lib.aio import Signal

T = TypeVar("T")
THREADS = 2
"""One interpreter runs them all: more would only take more of the loop's time, and more memory."""
SWITCH_SECONDS, DEFAULT_SWITCH_SECONDS = 0.0002, 0.005
"""How long the loop waits for the interpreter after each system call (sys.setswitchinterval): with work, and without."""


class WorkerThreads:
    """Runs functions that touch nothing the loop changes; one at a time of each owner, so that nobody has all threads."""

    def __init__(self) -> None:
        self._owners: set[str] = set()
        self._ended = Signal()

    async def run(self, owner: str, work: Callable[[], T]) -> T:
        """Return what `work` returns, or raise what it raises."""
        await self._ended.until(lambda: owner not in self._owners and len(self._owners) < THREADS)
        # A thread cannot be cancelled: it stays its owner's until it ends.
        return await asyncio.shield(self._start(owner, work))

    async def import_module(self, name: str) -> None:
        """Import a module unless that was done."""
        if name not in sys.modules:
            await self.run(name, partial(import_module, name))

    def _start(self, owner: str, work: Callable[[], T]) -> asyncio.Future[T]:
        sys.setswitchinterval(SWITCH_SECONDS)
        future = asyncio.get_running_loop().run_in_executor(None, work)
        future.add_done_callback(partial(self._end, owner))
        self._owners.add(owner)
        return future

    def _end(self, owner: str, _future: asyncio.Future[Any]) -> None:
        self._owners.remove(owner)
        if not self._owners:
            sys.setswitchinterval(DEFAULT_SWITCH_SECONDS)
        self._ended.notify()

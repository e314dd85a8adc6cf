"""Threads for long computations in Python, beside which the event loop stays quick."""

import asyncio
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TypeVar

T = TypeVar("T")
THREADS = 2
"""One interpreter runs them all: more would only take more of the loop's time, and more memory."""
SWITCH_SECONDS = 0.0002
DEFAULT_SWITCH_SECONDS = 0.005
"""How long the loop waits for the interpreter after each system call (sys.setswitchinterval): with work, and without."""


class WorkerThreads:
    """Runs functions that touch nothing the loop changes; owners take turns, and nobody has more than one thread."""

    def __init__(self) -> None:
        self._owners: set[str] = set()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        """By owner, in the order of their turns."""

    async def run(self, owner: str, work: Callable[[], T]) -> T:
        """Return what `work` returns, or raise what it raises."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(owner, deque()).append(turn)
        self._give_turns()
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self._end(owner)
            raise
        sys.setswitchinterval(SWITCH_SECONDS)
        future = asyncio.get_running_loop().run_in_executor(None, work)
        # A thread cannot be cancelled: it stays its owner's until it ends.
        future.add_done_callback(lambda _: self._end(owner))
        return await asyncio.shield(future)

    async def import_module(self, name: str) -> None:
        """Import a module unless that was done."""
        if name not in sys.modules:
            await self.run(name, partial(import_module, name))

    def _give_turns(self) -> None:
        while len(self._owners) < THREADS:
            owner = next((each for each in self._waiting if each not in self._owners), None)
            if owner is None:
                return
            turn = self._waiting[owner].popleft()
            if not self._waiting[owner]:
                del self._waiting[owner]
            if not turn.cancelled():
                self._owners.add(owner)
                turn.set_result(None)

    def _end(self, owner: str) -> None:
        self._owners.remove(owner)
        if owner in self._waiting:
            self._waiting[owner] = self._waiting.pop(owner)
        self._give_turns()
        if not self._owners:
            sys.setswitchinterval(DEFAULT_SWITCH_SECONDS)

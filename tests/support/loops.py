"""Injects faults into the supervised loops of a running server or agent."""

import asyncio
import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import SupervisedLoop, Supervisor
from tests.support.waiting import until


class InjectedCrash(RuntimeError):
    """The error with which `BreakableSupervisor.break_loop` ends a loop."""


class Subscriptions:
    """Detects handlers that are added to the object caches that exist now."""

    def __init__(self) -> None:
        self._caches = [each for each in gc.get_objects() if issubclass(type(each), ObjectCache)]
        self._before = self._count()
        assert self._before

    def added(self) -> list[str]:
        """Return the names of the new handlers."""
        return sorted(self._count() - self._before)

    def _count(self) -> Counter[str]:
        return Counter(
            getattr(handler, "__qualname__", type(handler).__name__)
            for cache in self._caches
            for handler in cache._handlers
        )


class BreakableSupervisor(Supervisor):
    """A supervisor whose loops a test can cancel or crash."""

    def __init__(self, problems: Problems) -> None:
        super().__init__(problems)
        self._crashing: set[asyncio.Task] = set()

    async def keep_running(self, component, path, *, group) -> None:
        async def run() -> None:
            try:
                await component.run()
            except asyncio.CancelledError:
                if asyncio.current_task() in self._crashing:
                    raise InjectedCrash(path) from None
                raise

        await super().keep_running(replace(component, run=run), path, group=group)

    def paths(self) -> list[str]:
        """Return the paths of the loops that have started, with each parent after its children."""
        return list(dict.fromkeys(each.path for each in reversed(self.loops) if each.starts))

    def find(self, path: str) -> SupervisedLoop | None:
        return next((each for each in self.loops if each.path == path and each.starts), None)

    async def break_loop(self, path: str, *, crash: bool, seconds: float = 60.0) -> None:
        """Cancel or crash a loop, and check that the failure is reported and that the loop starts again."""
        await until(lambda: self.find(path), f"{path} runs", seconds=seconds)
        # This skips the minute for which an earlier failure stays reported.
        for each in self.loops:
            self._forget_failure(each)
        loop = self.find(path)
        starts = loop.starts
        if crash:
            self._crashing.add(loop.task)
        loop.task.cancel()

        def is_reported() -> bool:
            return any(each.reason == "LoopFailed" and path in each.message for each in self.problems.current)

        def is_back() -> bool:
            return loop.starts > starts or (loop.task.done() and self.find(path) is not None)

        await until(is_reported, f"the failure of {path} is reported", seconds=seconds)
        self._crashing.discard(loop.task)
        await until(is_back, f"{path} runs again", seconds=seconds)

    async def cancel_and_crash(self, *paths: str) -> None:
        """Break each of the loops in both ways."""
        for path in paths:
            await self.break_loop(path, crash=False, seconds=20)
            await self.break_loop(path, crash=True, seconds=20)


@contextmanager
def breakable_loops() -> Iterator[BreakableSupervisor]:
    """Supervise the loops that start during a `with` block, and restart them almost without a delay."""
    supervisor = BreakableSupervisor(Problems())
    with patch("edgekube.lib.supervisor.FIRST_DELAY_SECONDS", 0.001), supervisor.supervising():
        yield supervisor

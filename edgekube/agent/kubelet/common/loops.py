"""Supervised loops that are requested by callbacks, even while the component that runs them is restarting."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Generic, Protocol, TypeVar

from edgekube.lib.aio import Loop
from edgekube.lib.supervisor import Component, LoopGroup, Restart


class _Feature(Protocol):
    async def run(self) -> None: ...


K = TypeVar("K")
FeatureT = TypeVar("FeatureT", bound=_Feature)


class LoopSet(Generic[K]):
    """Keeps a loop for each key until the loop returns or is stopped.

    The loops run only while `run` is active. Each call of `run` resumes all of them.
    """

    def __init__(self) -> None:
        self._components: dict[K, Component] = {}
        self._tasks: dict[K, asyncio.Task[None]] = {}
        self._group: LoopGroup | None = None

    def __contains__(self, key: K) -> bool:
        return key in self._components

    def start(self, key: K, loop: Loop, *, name: str) -> None:
        """Add a loop, and cancel the previous one with the same key."""
        self.stop(key)
        component = Component(name, partial(self._run_to_end, key, loop), restart=Restart.ON_FAILURE)
        self._components[key] = component
        if self._group is not None:
            self._tasks[key] = self._group.start(component)

    def stop(self, key: K) -> None:
        """Cancel the loop with this key, if there is one, without waiting for it."""
        self._components.pop(key, None)
        if self._group is not None and key in self._tasks:
            self._group.cancel(self._tasks.pop(key))

    async def run(self) -> None:
        """Run the loops until canceled."""
        async with LoopGroup() as group:
            self._group = group
            try:
                self._tasks = {key: group.start(each) for key, each in self._components.items()}
                await asyncio.Event().wait()
            finally:
                self._group = None
                self._tasks.clear()

    async def _run_to_end(self, key: K, loop: Loop) -> None:
        await loop()
        if self._tasks.get(key) is asyncio.current_task():
            del self._tasks[key], self._components[key]


class OnDemand(Generic[FeatureT]):
    """A feature that is created and started on first use, so that it costs other nodes no memory."""

    def __init__(self, create: Callable[[], FeatureT]) -> None:
        self._create = create
        self._requested = asyncio.Event()
        self.loaded: FeatureT | None = None

    def request(self) -> None:
        """Make `run` create the feature and start it."""
        self._requested.set()

    def load(self) -> FeatureT:
        """Return the feature, and create it first if necessary."""
        if self.loaded is None:
            self.request()
            self.loaded = self._create()
        return self.loaded

    async def run(self) -> None:
        """Wait until the feature is needed, and then run it."""
        await self._requested.wait()
        await self.load().run()

"""
Container cache: the runtime's containers by pod, updated by runtime events (kubelet's pod lifecycle event generator).

An event wakes only its own pod; a periodic relist finds containers whose event was lost.
"""

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from edgekube.lib.backoff import Backoff
from edgekube.node.common import container_labels
from edgekube.runtime.base import (
    ContainerEvent,
    ContainerInfo,
    ContainerManager,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntimeError,
)

log = logging.getLogger(__name__)

KNOWN_BY = {
    "created": (ContainerPhase.CREATED, ContainerPhase.RUNNING, ContainerPhase.EXITED),
    "started": (ContainerPhase.RUNNING, ContainerPhase.EXITED),
}
"""Event → phases of a container that is no news any more; none ever goes back to an earlier one."""
SETTLE = 1.0
"""Seconds after (re)connecting at which to list again: events between list and connection are lost."""


class ContainerCache:
    """Containers by pod; calls `changed(uid)` when a pod's containers changed."""

    def __init__(
        self, containers: ContainerManager, changed: Callable[[str], None], *, period: float
    ) -> None:
        self._containers = containers
        self._changed = changed
        self._period = period
        self._infos: dict[str, ContainerInfo] = {}
        self._asked: dict[str, int] = {}
        self._gone: set[str] = set()
        """Containers found to be removed since the last list; podman's events come up to 250 ms late."""
        self._questions = itertools.count(1)
        self._relist = asyncio.Event()
        self._deferred: dict[str, list[ContainerEvent]] = {}
        """By uid of a pod whose worker is creating or starting a container: the events of that."""
        self.synced = asyncio.Event()

    def of_pod(self, uid: str) -> tuple[ContainerInfo, ...]:
        """Return a pod's containers in any phase."""
        return tuple(
            info for info in self._infos.values() if info.labels.get(container_labels.POD_UID) == uid
        )

    def all(self) -> tuple[ContainerInfo, ...]:
        """Return every pod's containers."""
        return tuple(self._infos.values())

    @contextmanager
    def changing(self, uid: str) -> Iterator[None]:
        """
        Let a pod's worker create or start a container, and tell the outcome by `made` or `refresh`, inside of this context.

        The event comes before the runtime's answer, and to inspect the container then would hold up its start.
        """
        events = self._deferred[uid] = list[ContainerEvent]()
        try:
            yield
        finally:
            del self._deferred[uid]
            if not all(map(self._knows, events)):
                self._relist.set()

    def made(self, info: ContainerInfo) -> None:
        """Learn of a container from who made it; whatever the runtime says of it counts more."""
        self._answer(0, info.id, info)

    async def refresh(self, container: str) -> None:
        """Look at one container now; raises ContainerRuntimeError."""
        question = next(self._questions)
        try:
            info = await self._containers.inspect(container)
        except ContainerNotFound:
            self._gone.add(container)
            self._answer(question, container, None)
        else:
            self._answer(question, container, info)

    async def run(self) -> None:
        """List, then follow events, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow(), name="container-events")
            group.create_task(self._list_slowly(), name="container-relist")

    async def _follow(self) -> None:
        backoff = Backoff[str](first=0.5, limit=15.0)
        while True:
            asyncio.get_running_loop().call_later(SETTLE, self._relist.set)
            try:
                async for event in self._containers.events():
                    backoff.forget("events")
                    deferred = self._deferred.get(event.labels.get(container_labels.POD_UID, ""))
                    if deferred is not None and event.action in KNOWN_BY:
                        deferred.append(event)
                    elif not self._knows(event):
                        await self.refresh(event.id)
            except ContainerRuntimeError as error:
                log.warning("cannot follow the runtime's events, retrying: %s", error)
            await asyncio.sleep(backoff.next("events"))
            self._relist.set()

    async def _list_slowly(self) -> None:
        backoff = Backoff[str](first=0.5, limit=15.0)
        delay = 0.0
        while True:
            self._relist.clear()
            try:
                await self._list()
                backoff.forget("list")
                delay = self._period
            except ContainerRuntimeError as error:
                log.warning("cannot list containers, retrying: %s", error)
                delay = backoff.next("list")
            try:
                async with asyncio.timeout(delay):
                    await self._relist.wait()
            except TimeoutError:
                pass

    async def _list(self) -> None:
        question = next(self._questions)
        found = {info.id: info for info in await self._containers.list()}
        for identity in self._infos.keys() - found.keys():
            self._answer(question, identity, None)
        for identity, info in found.items():
            self._answer(question, identity, info)
        # Of those long gone no earlier answer can be under way any more.
        for identity in [i for i, asked in self._asked.items() if i not in self._infos and asked < question]:
            del self._asked[identity]
        self._gone.clear()
        self.synced.set()

    def _knows(self, event: ContainerEvent) -> bool:
        """Tell whether an event says what who made it happen has asked about already."""
        info = self._infos.get(event.id)
        if info is None:
            return event.id in self._gone
        return info.phase in KNOWN_BY.get(event.action, ())

    def _answer(self, question: int, identity: str, info: ContainerInfo | None) -> None:
        """Take an answer unless a later question about the same container was answered already."""
        if self._asked.get(identity, 0) > question:
            return
        old = self._infos.get(identity)
        self._asked[identity] = question
        if info is None:
            self._infos.pop(identity, None)
        else:
            self._infos[identity] = info
        about = info or old
        if about is not None and info != old:
            self._changed(about.labels.get(container_labels.POD_UID, ""))

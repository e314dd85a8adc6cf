"""Caches the state of the runtime's containers, and updates it from runtime events.

This is the equivalent of the kubelet's pod lifecycle event generator (PLEG). An event wakes only the worker
of the affected pod. A periodic relist finds the changes whose events were lost.
"""

import asyncio
import itertools
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.durations import BUCKETS, timed
from edgekube.host.runtime.base import (
    ContainerEvent,
    ContainerInfo,
    ContainerManager,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntimeError,
)
from edgekube.lib.aio import wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.metrics import Histogram
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import TaskGroup

log = logging.getLogger(__name__)

PHASES_AFTER_EVENT = {
    "created": (ContainerPhase.CREATED, ContainerPhase.RUNNING, ContainerPhase.EXITED),
    "started": (ContainerPhase.RUNNING, ContainerPhase.EXITED),
}
"""For each event, the container phases which show that the cache already reflects it.

A container never returns to an earlier phase.
"""
RELIST_DELAY_SECONDS = 1.0
"""The delay between connecting to the event stream and listing the containers again.

The relist is needed because events between the previous list and the connection are lost.
"""
MAX_CONCURRENT_REFRESHES = 16
"""The maximum number of events that are handled at once.

The runtime records each exit on the disk, and concurrent requests can share one write.
"""
MAX_LIST_OUTAGE_SECONDS = 180.0
"""The time for which listing may fail before the node is NotReady. This is the kubelet's relistThreshold."""


class ContainerCache:
    """A cache of the node's containers.

    Args:
        containers: The container runtime.
        changed: Called with a pod's UID when one of its containers changes.
        period: The interval between relists, in seconds.
    """

    def __init__(
        self, containers: ContainerManager, changed: Callable[[str], None], *, period: float
    ) -> None:
        self._containers = containers
        self._changed = changed
        self._period = period
        self._infos: dict[str, ContainerInfo] = {}
        self._last_request: dict[str, int] = {}
        self._removed: set[str] = set()
        """The containers found to be removed since the last list.

        Podman's events arrive up to 250 ms late.
        """
        self._request_numbers = itertools.count(1)
        self._relist = asyncio.Event()
        self._deferred: dict[str, list[ContainerEvent]] = {}
        """Events that are held back while a worker creates or starts a container, by pod UID."""
        self._list_failure: tuple[float, str] | None = None
        """The time since which listing has failed, and the first error."""
        self.synced = asyncio.Event()
        self.list_durations = Histogram(BUCKETS)
        self.list_intervals = Histogram(BUCKETS)

    def problem(self) -> str:
        """Return why the containers could not be listed for a long time, or "" if that is not the case."""
        now = asyncio.get_running_loop().time()
        since, error = self._list_failure or (now, "")
        return f"the runtime cannot list containers: {error}" if now - since > MAX_LIST_OUTAGE_SECONDS else ""

    def of_pod(self, uid: str) -> tuple[ContainerInfo, ...]:
        """Return all containers of a pod, in any phase."""
        return tuple(
            info for info in self._infos.values() if info.labels.get(container_labels.POD_UID) == uid
        )

    def all(self) -> tuple[ContainerInfo, ...]:
        """Return the containers of all pods."""
        return tuple(self._infos.values())

    @contextmanager
    def defer_events(self, uid: str) -> Iterator[None]:
        """Defer a pod's runtime events while its worker creates or starts a container.

        The runtime sends an event before it responds to the create or start request. Handling that event
        would inspect the container and delay its start. The worker must record the result with
        `record_created` or `refresh` before it leaves this context.
        """
        events = self._deferred[uid] = list[ContainerEvent]()
        try:
            yield
        finally:
            del self._deferred[uid]
            if not all(map(self._is_reflected, events)):
                self._relist.set()

    def is_starting(self, uid: str) -> bool:
        """Return whether a pod's worker is creating or starting a container right now."""
        return uid in self._deferred

    def record_created(self, info: ContainerInfo) -> None:
        """Add a container that the caller just created, unless the runtime has already reported it."""
        # A list that is still in progress may lack the container, so this counts as the later response.
        if info.id not in self._last_request:
            self._store(next(self._request_numbers), info.id, info)

    async def refresh(self, container: str) -> None:
        """Inspect one container and update its cache entry.

        Raises:
            ContainerRuntimeError: The runtime request failed.
        """
        request_number = next(self._request_numbers)
        try:
            info = await self._containers.inspect(container)
        except ContainerNotFound:
            self._removed.add(container)
            self._store(request_number, container, None)
        else:
            self._store(request_number, container, info)

    async def run(self) -> None:
        """List the containers and follow the runtime's events until the task is canceled."""
        async with LoopGroup() as group:
            group.start(Component("events", partial(self._follow, group)))
            group.start(Component("relist", self._relist_periodically))

    async def _follow(self, group: TaskGroup) -> None:
        refreshes = asyncio.Semaphore(MAX_CONCURRENT_REFRESHES)
        backoff = Backoff[str](first=0.5, limit=15.0)
        while True:
            asyncio.get_running_loop().call_later(RELIST_DELAY_SECONDS, self._relist.set)
            try:
                async for event in self._containers.events():
                    backoff.forget("events")
                    deferred = self._deferred.get(event.labels.get(container_labels.POD_UID, ""))
                    if event.action == "lost":
                        self._relist.set()
                    elif deferred is not None and event.action in PHASES_AFTER_EVENT:
                        deferred.append(event)
                    elif not self._is_reflected(event):
                        await refreshes.acquire()
                        task = group.create_task(self._refresh_or_relist(event.id), name="container-refresh")
                        task.add_done_callback(lambda _task: refreshes.release())
            except ContainerRuntimeError as error:
                log.warning("cannot read events from the container runtime, retrying: %s", error)
            await asyncio.sleep(backoff.next("events"))
            self._relist.set()

    async def _refresh_or_relist(self, container: str) -> None:
        try:
            await self.refresh(container)
        except ContainerRuntimeError as error:
            log.warning("cannot inspect container %s, retrying: %s", container[:12], error)
            self._relist.set()

    async def _relist_periodically(self) -> None:
        backoff = Backoff[str](first=0.5, limit=15.0)
        delay = 0.0
        while True:
            self._relist.clear()
            started_at = time.monotonic()
            try:
                with timed(self.list_durations):
                    await self._list()
                backoff.forget("list")
                self._list_failure = None
                delay = self._period
            except ContainerRuntimeError as error:
                log.warning("cannot list containers, retrying: %s", error)
                self._list_failure = self._list_failure or (asyncio.get_running_loop().time(), str(error))
                delay = backoff.next("list")
            await wait_for_event(self._relist, delay)
            self.list_intervals.observe(time.monotonic() - started_at)

    async def _list(self) -> None:
        request_number = next(self._request_numbers)
        found = {info.id: info for info in await self._containers.list()}
        for container_id in self._infos.keys() - found.keys():
            self._store(request_number, container_id, None)
        for container_id, info in found.items():
            self._store(request_number, container_id, info)
        # Forget containers that were removed before this list. No older response about them is still pending.
        for container_id in [
            i
            for i, last_request in self._last_request.items()
            if i not in self._infos and last_request < request_number
        ]:
            del self._last_request[container_id]
        self._removed.clear()
        self.synced.set()

    def _is_reflected(self, event: ContainerEvent) -> bool:
        """Return whether the container cache already contains the change in a runtime event."""
        info = self._infos.get(event.id)
        if info is None:
            return event.id in self._removed
        return info.phase in PHASES_AFTER_EVENT.get(event.action, ())

    def _store(self, request_number: int, container_id: str, info: ContainerInfo | None) -> None:
        """Cache a container's state, unless a later request to the runtime has already updated it."""
        if self._last_request.get(container_id, 0) > request_number:
            return
        if info is not None and container_labels.POD_UID not in info.labels:
            return  # Unlike lists, events include the containers that belong to no pod.
        old = self._infos.get(container_id)
        self._last_request[container_id] = request_number
        if info is None:
            self._infos.pop(container_id, None)
        else:
            self._infos[container_id] = info
        latest = info or old
        if latest is not None and info != old:
            self._changed(latest.labels.get(container_labels.POD_UID, ""))

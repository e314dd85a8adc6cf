"""Queue the pods that need a node, as active, in backoff or unschedulable.

An unschedulable pod waits for a cluster event that could change the result of the filters that rejected it.
Events that occur during the scheduling attempt also count, because they would otherwise be missed.
"""

import asyncio
import heapq
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from edgekube.api.types import core_v1
from edgekube.lib.backoff import Backoff
from edgekube.server.scheduler.node_info import PodInfo, pod_info, updated_pod_info
from edgekube.server.scheduler.plugins import ClusterEvent, Plugins

MAX_UNSCHEDULABLE_SECONDS = 300.0
"""An unschedulable pod is retried after this time, even if no relevant event occurs."""

ALL_EVENTS = frozenset(ClusterEvent)


@dataclass(slots=True)
class _Entry:
    info: PodInfo
    rejected_by: frozenset[str] = frozenset()
    """The filters that rejected the pod. Empty unless the pod is unschedulable."""
    dequeued_at_event: int = 0
    """The value of the queue's event counter when the pod was last dequeued."""
    timer: asyncio.TimerHandle | None = None


class SchedulingQueue:
    """A priority queue of the pods that have no node yet.

    Every pod that `get` returns must be passed to `mark_scheduled`, `mark_unschedulable` or
    `mark_failed`.
    """

    def __init__(self, profiles: Iterable[Plugins]) -> None:
        self._events_by_filter: Mapping[str, frozenset[ClusterEvent]] = {
            plugin.name: plugin.events for plugins in profiles for plugin in plugins.filters
        }
        self._entries: dict[str, _Entry] = {}
        self._heap: list[tuple[int, str, int, str]] = []
        self._ready: set[str] = set()
        self._unschedulable: dict[frozenset[str], set[str]] = {}
        """The UIDs of unschedulable pods, grouped by rejecting filters so that an event is checked once per
        group.
        """
        self._in_flight: set[str] = set()
        self._backoff = Backoff[str](first=1.0, limit=10.0)
        self._changes: dict[ClusterEvent, int] = {}
        self._count = 0
        self._serial = 0
        self._event = asyncio.Event()
        self.attempts: Counter[tuple[str, str]] = Counter()
        """The number of scheduling attempts, by scheduler name and result."""

    def depths(self) -> Mapping[str, int]:
        """Return the number of pods in each subqueue, using kube-scheduler's queue names."""
        active = len(self._ready) + len(self._in_flight)
        unschedulable = sum(map(len, self._unschedulable.values()))
        return {
            "active": active,
            "backoff": len(self) - active - unschedulable,
            "unschedulable": unschedulable,
        }

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, uid: str) -> bool:
        return uid in self._entries

    def set(self, pod: core_v1.Pod) -> None:
        """Add a pod that needs a node, or update it."""
        uid = pod.metadata.uid
        entry = self._entries.get(uid)
        if entry is None:
            self._entries[uid] = _Entry(pod_info(pod))
            self._push(uid)
            return
        changed = entry.info.pod.spec != pod.spec or entry.info.labels != pod.metadata.labels
        entry.info = updated_pod_info(entry.info, pod)
        if changed and entry.rejected_by:
            self._retry_after_backoff(uid, entry)

    def drop(self, uid: str) -> None:
        """Remove a pod that was deleted or bound."""
        entry = self._entries.pop(uid, None)
        if entry is not None:
            self._leave_unschedulable(uid, entry)
            if entry.timer is not None:
                entry.timer.cancel()
        self._ready.discard(uid)
        self._in_flight.discard(uid)
        self._backoff.forget(uid)

    async def get(self) -> PodInfo:
        """Wait for and return the next pod, ordered by highest priority and then by age."""
        while True:
            while self._heap:
                *_, uid = heapq.heappop(self._heap)
                if uid in self._ready:
                    self._ready.discard(uid)
                    self._in_flight.add(uid)
                    entry = self._entries[uid]
                    entry.dequeued_at_event = self._count
                    return entry.info
            self._event.clear()
            await self._event.wait()

    def current(self, uid: str) -> PodInfo | None:
        """Return the newest version of a pod, or None if it was deleted or bound."""
        entry = self._entries.get(uid)
        return entry.info if entry else None

    def in_flight(self) -> list[PodInfo]:
        """Return the pods that `get` has returned and whose attempt has no result yet."""
        return [self._entries[uid].info for uid in self._in_flight]

    def mark_scheduled(self, uid: str) -> None:
        """Record a successful scheduling attempt, and remove the pod from the queue."""
        self._record_attempt(uid, "scheduled")
        self.drop(uid)

    def mark_unschedulable(self, uid: str, plugins: frozenset[str]) -> None:
        """Hold an unschedulable pod until a cluster event occurs that might let it fit.

        `plugins` names the filter plugins that rejected the pod.
        """
        self._record_attempt(uid, "unschedulable")
        entry = self._entries.get(uid)
        self._in_flight.discard(uid)
        if entry is None:
            return
        entry.rejected_by = plugins
        self._unschedulable.setdefault(plugins, set()).add(uid)
        if any(
            changed > entry.dequeued_at_event and self._may_help(change, plugins)
            for change, changed in self._changes.items()
        ):
            self._retry_after_backoff(uid, entry)
        else:
            self._push_after(uid, entry, MAX_UNSCHEDULABLE_SECONDS)

    def mark_failed(self, uid: str) -> None:
        """Record that a pod's scheduling attempt ended in an error, and retry it after a backoff."""
        self._record_attempt(uid, "error")
        entry = self._entries.get(uid)
        self._in_flight.discard(uid)
        if entry is not None:
            self._retry_after_backoff(uid, entry)

    def _record_attempt(self, uid: str, result: str) -> None:
        entry = self._entries.get(uid)
        if entry is not None:
            self.attempts[entry.info.pod.spec.scheduler_name, result] += 1

    def on_cluster_event(self, change: ClusterEvent) -> None:
        """Retry the unschedulable pods that this change in the cluster may make schedulable."""
        self._count += 1
        self._changes[change] = self._count
        for plugins in [plugins for plugins in self._unschedulable if self._may_help(change, plugins)]:
            for uid in tuple(self._unschedulable[plugins]):
                self._retry_after_backoff(uid, self._entries[uid])

    def _may_help(self, change: ClusterEvent, plugins: frozenset[str]) -> bool:
        """Return True if a cluster event could change the result of a filter named in `plugins`."""
        return any(change in self._events_by_filter.get(name, ALL_EVENTS) for name in plugins)

    def _leave_unschedulable(self, uid: str, entry: _Entry) -> None:
        """Remove a pod from the queue's set of unschedulable pods."""
        others = self._unschedulable.get(entry.rejected_by)
        if others is not None:
            others.discard(uid)
            if not others:
                del self._unschedulable[entry.rejected_by]
        entry.rejected_by = frozenset()

    def _retry_after_backoff(self, uid: str, entry: _Entry) -> None:
        """Requeue a pod after a backoff, so that frequent cluster events do not cause constant retries."""
        self._leave_unschedulable(uid, entry)
        self._push_after(uid, entry, self._backoff.next(uid))

    def _push_after(self, uid: str, entry: _Entry, delay: float) -> None:
        if entry.timer is not None:
            entry.timer.cancel()
        entry.timer = asyncio.get_running_loop().call_later(delay, self._push, uid)

    def _push(self, uid: str) -> None:
        entry = self._entries.get(uid)
        if entry is None or uid in self._ready or uid in self._in_flight:
            return
        self._leave_unschedulable(uid, entry)
        entry.timer = None
        self._ready.add(uid)
        self._serial += 1
        pod = entry.info.pod
        rank = (-(pod.spec.priority or 0), pod.metadata.creation_timestamp, self._serial, uid)
        heapq.heappush(self._heap, rank)
        self._event.set()

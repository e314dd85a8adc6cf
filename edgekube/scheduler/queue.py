"""
Scheduling queue: active pods, pods in back-off, and unschedulable pods.

An unschedulable pod waits for a cluster event that its rejecting filters name. An event that happens during
the scheduling attempt counts too, or it would be missed.
"""

import asyncio
import heapq
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from edgekube.api.types import core_v1
from edgekube.lib.backoff import Backoff
from edgekube.scheduler.node_info import PodInfo, pod_info, updated_pod_info
from edgekube.scheduler.plugins import ClusterEvent, Plugins

MAX_UNSCHEDULABLE_SECONDS = 300.0
"""An unschedulable pod is tried again after this time, whatever happened."""

ALL_EVENTS = frozenset(ClusterEvent)


@dataclass(slots=True)
class _Entry:
    info: PodInfo
    sleeping: frozenset[str] = frozenset()
    """The filters that refused it, while it sleeps."""
    taken: int = 0
    """Count of changes when it was last taken."""
    timer: asyncio.TimerHandle | None = None


class SchedulingQueue:
    """Pods without a node, by uid. Every pod from `get` must be given to one of the `mark_` methods."""

    def __init__(self, profiles: Iterable[Plugins]) -> None:
        self._wakes: Mapping[str, frozenset[ClusterEvent]] = {
            row.name: row.events for plugins in profiles for row in plugins.filters
        }
        self._entries: dict[str, _Entry] = {}
        self._heap: list[tuple[int, str, int, str]] = []
        self._ready: set[str] = set()
        self._sleeping: dict[frozenset[str], set[str]] = {}
        """Pods by the filters that refused them: thousands may wait for the same."""
        self._working: set[str] = set()
        self._backoff = Backoff[str](first=1.0, limit=10.0)
        self._changes: dict[ClusterEvent, int] = {}
        self._count = 0
        self._serial = 0
        self._event = asyncio.Event()
        self.attempts: Counter[tuple[str, str]] = Counter()
        """Decisions by the pod's scheduler name and how they ended."""

    def depths(self) -> Mapping[str, int]:
        """Return the number of pods by queue, under kube-scheduler's names."""
        active = len(self._ready) + len(self._working)
        sleeping = sum(map(len, self._sleeping.values()))
        return {"active": active, "backoff": len(self) - active - sleeping, "unschedulable": sleeping}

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
        if changed and entry.sleeping:
            self._retry_after_backoff(uid, entry)

    def drop(self, uid: str) -> None:
        """Remove a pod that was deleted or bound."""
        entry = self._entries.pop(uid, None)
        if entry is not None:
            self._leave_unschedulable(uid, entry)
            if entry.timer is not None:
                entry.timer.cancel()
        self._ready.discard(uid)
        self._working.discard(uid)
        self._backoff.forget(uid)

    async def get(self) -> PodInfo:
        """Wait for the next pod: the highest priority, then the oldest."""
        while True:
            while self._heap:
                *_, uid = heapq.heappop(self._heap)
                if uid in self._ready:
                    self._ready.discard(uid)
                    self._working.add(uid)
                    entry = self._entries[uid]
                    entry.taken = self._count
                    return entry.info
            self._event.clear()
            await self._event.wait()

    def mark_scheduled(self, uid: str) -> None:
        """Remove a pod that was bound."""
        self._ended(uid, "scheduled")
        self.drop(uid)

    def mark_unschedulable(self, uid: str, plugins: frozenset[str]) -> None:
        """Keep a pod until an event that the filters in `plugins` name."""
        self._ended(uid, "unschedulable")
        entry = self._entries.get(uid)
        self._working.discard(uid)
        if entry is None:
            return
        entry.sleeping = plugins
        self._sleeping.setdefault(plugins, set()).add(uid)
        if any(
            changed > entry.taken and self._may_help(change, plugins)
            for change, changed in self._changes.items()
        ):
            self._retry_after_backoff(uid, entry)
        else:
            self._push_after(uid, entry, MAX_UNSCHEDULABLE_SECONDS)

    def mark_failed(self, uid: str) -> None:
        """Retry after a back-off: the attempt ended in an error."""
        self._ended(uid, "error")
        entry = self._entries.get(uid)
        self._working.discard(uid)
        if entry is not None:
            self._retry_after_backoff(uid, entry)

    def _ended(self, uid: str, result: str) -> None:
        entry = self._entries.get(uid)
        if entry is not None:
            self.attempts[entry.info.pod.spec.scheduler_name, result] += 1

    def on_cluster_event(self, change: ClusterEvent) -> None:
        """Retry the unschedulable pods that this event may help."""
        self._count += 1
        self._changes[change] = self._count
        for plugins in [plugins for plugins in self._sleeping if self._may_help(change, plugins)]:
            for uid in tuple(self._sleeping[plugins]):
                self._retry_after_backoff(uid, self._entries[uid])

    def _may_help(self, change: ClusterEvent, plugins: frozenset[str]) -> bool:
        """Tell whether one of these filters names the event."""
        return any(change in self._wakes.get(name, ALL_EVENTS) for name in plugins)

    def _leave_unschedulable(self, uid: str, entry: _Entry) -> None:
        """Remove a pod from the unschedulable ones."""
        others = self._sleeping.get(entry.sleeping)
        if others is not None:
            others.discard(uid)
            if not others:
                del self._sleeping[entry.sleeping]
        entry.sleeping = frozenset()

    def _retry_after_backoff(self, uid: str, entry: _Entry) -> None:
        """Queue a pod after its back-off, so that a busy cluster does not retry the same pod all the time."""
        self._leave_unschedulable(uid, entry)
        self._push_after(uid, entry, self._backoff.next(uid))

    def _push_after(self, uid: str, entry: _Entry, delay: float) -> None:
        if entry.timer is not None:
            entry.timer.cancel()
        entry.timer = asyncio.get_running_loop().call_later(delay, self._push, uid)

    def _push(self, uid: str) -> None:
        entry = self._entries.get(uid)
        if entry is None or uid in self._ready or uid in self._working:
            return
        self._leave_unschedulable(uid, entry)
        entry.timer = None
        self._ready.add(uid)
        self._serial += 1
        pod = entry.info.pod
        rank = (-(pod.spec.priority or 0), pod.metadata.creation_timestamp, self._serial, uid)
        heapq.heappush(self._heap, rank)
        self._event.set()

"""Passes the images that were downloaded for an update from the old pod to the pod that replaces it.

The old pod may have provided the node's DNS or its connection, so the new one must not need a registry. No
pod refers to these images between the two, so they must also be protected from garbage collection.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from edgekube.api.edge.pod_rollouts import labeled_revision
from edgekube.api.types import core_v1

HANDOVER_SECONDS = 300.0
"""The time after the old pod's grace period in which the new pod is expected."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Handover:
    """The images that a terminating pod leaves for one pod of its next revision."""

    namespace: str
    revision: str
    image_ids: Mapping[str, str]
    """The IDs of the downloaded images, by reference."""
    fallback_ids: Collection[str] = ()
    """The IDs of the old pod's images, if a rollback may need them."""
    skips_registry: bool = True
    """Whether the new pod starts without a pull. Otherwise, the images are only kept for it."""


@dataclass(slots=True, kw_only=True)
class _Entry:
    handover: Handover
    deadline: float
    claimed_by: str = ""
    """The UID of the pod that has replaced the old one, or ""."""


class Handovers:
    """The recent handovers of this node. They are kept only in memory."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []

    def __iter__(self) -> Iterator[Handover]:
        self._expire()
        return (entry.handover for entry in reversed(self._entries))

    def add(self, handover: Handover, *, grace_seconds: float) -> None:
        """Record the handover of a pod that has begun to terminate."""
        self._expire()
        deadline = asyncio.get_running_loop().time() + grace_seconds + HANDOVER_SECONDS
        self._entries.append(_Entry(handover=handover, deadline=deadline))

    def claim(self, pod: core_v1.Pod) -> Mapping[str, str]:
        """Return the IDs of the images that were just downloaded for a pod, by reference.

        Each handover serves one pod. Later pods follow their pull policy, because a tag may have moved.
        """
        self._expire()
        key = (pod.metadata.namespace, labeled_revision(pod))
        by_claimant = {
            entry.claimed_by: entry
            for entry in self._entries
            if entry.handover.skips_registry and (entry.handover.namespace, entry.handover.revision) == key
        }
        entry = by_claimant.get(pod.metadata.uid) or by_claimant.get("")
        if entry is None:
            return {}
        entry.claimed_by = pod.metadata.uid
        return entry.handover.image_ids

    def _expire(self) -> None:
        now = asyncio.get_running_loop().time()
        self._entries = [entry for entry in self._entries if entry.deadline > now]

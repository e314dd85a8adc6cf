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
    """The images that a terminating pod leaves for the pods of its next revision."""

    namespace: str
    revision: str
    image_ids: Mapping[str, str]
    """The IDs of the downloaded images, by reference."""
    fallback_ids: Collection[str] = ()
    """The IDs of the old pod's images, if a rollback may need them."""


class Handovers:
    """The recent handovers of this node. They are kept only in memory."""

    def __init__(self) -> None:
        self._entries: list[tuple[float, Handover]] = []

    def __iter__(self) -> Iterator[Handover]:
        self._expire()
        return (handover for _, handover in reversed(self._entries))

    def add(self, handover: Handover, *, grace_seconds: float) -> None:
        """Record the handover of a pod that has begun to terminate."""
        self._expire()
        self._entries.append((asyncio.get_running_loop().time() + grace_seconds + HANDOVER_SECONDS, handover))

    def image_for(self, pod: core_v1.Pod, image: str) -> str:
        """Return the ID of the image that was just downloaded for a pod's revision, or ""."""
        key = (pod.metadata.namespace, labeled_revision(pod))
        return next(
            (each.image_ids.get(image, "") for each in self if (each.namespace, each.revision) == key), ""
        )

    def _expire(self) -> None:
        now = asyncio.get_running_loop().time()
        self._entries = [(deadline, handover) for deadline, handover in self._entries if deadline > now]

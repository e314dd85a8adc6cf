"""Grows the file system of a mounted CSI volume after the driver's controller has enlarged the disk.

The driver's external-resizer raises the capacity of the PersistentVolume. The node then calls
NodeExpandVolume and reports the result, from which the hub updates the claim's status. This follows
node_expander.go in Kubernetes. A failed expansion never prevents a pod from running.
"""

import math
from collections.abc import Callable

from edgekube.agent.kubelet.volumes.base import VolumeContext, VolumeError
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import MountRecord
from edgekube.agent.kubelet.volumes.network.csi import CsiPlugin
from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.types import core_v1
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net import grpc
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH, ClaimExpansion

INFEASIBLE = frozenset({grpc.Status.INVALID_ARGUMENT, grpc.Status.OUT_OF_RANGE, grpc.Status.NOT_FOUND})
"""The errors of a driver which mean that a retry with the same size cannot succeed."""


def needs_expansion(claim: core_v1.PersistentVolumeClaim, *, volume_bytes: int, node_bytes: int) -> bool:
    """Return whether a node must expand a volume that it has mounted.

    Args:
        claim: The volume's claim.
        volume_bytes: The capacity of the PersistentVolume.
        node_bytes: The size that the volume had on this node at its last mount or expansion.
    """
    if rules.resize_state(claim) not in {"", *rules.NODE_RESIZE_STATES}:
        return False
    # The first node that expands a shared volume updates the claim. The other nodes must still expand it.
    is_shared = "ReadWriteMany" in claim.spec.access_modes
    return rules.is_expansion_unfinished(claim, volume_bytes) or (is_shared and node_bytes < volume_bytes)


class VolumeExpander:
    """Expands the CSI volumes of this node, and passes each result to `report` with the volume's pod."""

    def __init__(self, plugin: CsiPlugin, report: Callable[[core_v1.Pod, ClaimExpansion], None]) -> None:
        self._plugin = plugin
        self._report = report
        self._sizes: dict[str, int] = {}
        """The size of each volume in bytes at its last mount or expansion, by mount point."""
        self._backoff = Backoff[str](first=2.0, limit=300.0)

    async def expand(self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord) -> float:
        """Expand a mounted volume if its PersistentVolume has grown.

        Returns:
            The time of the next attempt in seconds since the epoch, or infinity if none is needed.
        """
        claim = context.cache.claims.get(volume.claim) if volume.claim else None
        if claim is None or volume.read_only or not rules.claim_capacity_bytes(claim):
            return math.inf
        size = rules.storage_bytes(volume.spec.capacity)
        known = self._sizes.setdefault(record.target, rules.claim_capacity_bytes(claim))
        if not needs_expansion(claim, volume_bytes=size, node_bytes=known):
            return math.inf
        meta = claim.metadata
        try:
            if await self._plugin.expand(context, volume, record=record):
                self._report(context.pod, ClaimExpansion(meta.namespace, meta.name, meta.uid, size))
            elif rules.waits_for_node_expansion(claim):
                raise VolumeError(f"driver {record.server} does not support expansion on the node")
        except (EdgekubeError, OSError) as error:
            is_infeasible = isinstance(error, grpc.RpcError) and error.code in INFEASIBLE
            message = (str(error) or type(error).__name__)[:MAX_MESSAGE_LENGTH]
            failure = ClaimExpansion(meta.namespace, meta.name, meta.uid, size, message, is_infeasible)
            self._report(context.pod, failure)
            return context.now + self._backoff.next(record.target)
        self._sizes[record.target] = size
        self._backoff.forget(record.target)
        return math.inf

    def forget(self, record: MountRecord) -> None:
        """Remove the recorded size and retry delay of a volume that was unmounted."""
        self._sizes.pop(record.target, None)
        self._backoff.forget(record.target)

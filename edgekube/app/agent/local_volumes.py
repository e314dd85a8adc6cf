"""Assembles the features of local volumes. Each is imported only when a volume first needs it."""

# ruff: noqa: PLC0415 - a node must not pay memory for features that it does not use

from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.resource import Key
from edgekube.config.paths import AgentPaths
from edgekube.node.containers.freeze import Freezer
from edgekube.node.kubelet import Kubelet
from edgekube.node_state.cluster_cache import ClusterCache

if TYPE_CHECKING:
    from edgekube.node.local_volumes.base import VolumeFeatures, VolumeHandle
    from edgekube.node.local_volumes.standby.peers import Peers
    from edgekube.node.local_volumes.standby.receiver import Receiver
    from edgekube.node.local_volumes.standby.schedule import CopyScheduler


def volume_features(kubelet: Kubelet, *, cache: ClusterCache, paths: AgentPaths) -> "VolumeFeatures":
    """Return the tasks and the data sources for the workers of this node's volumes."""
    from edgekube.node.local_volumes.base import VolumeFeatures, VolumeTask

    copies = _StandbyCopies(cache, paths, freezer=kubelet.freezer)
    return VolumeFeatures(
        tasks=(
            VolumeTask(name="send-copies", role="Primary", run=copies.send, is_needed=_has_standby),
            VolumeTask(name="receive-copies", role="Standby", run=copies.receive),
        ),
        sources={"Standby": copies.promote},
    )


def _has_standby(volume: LocalVolume) -> bool:
    return any(each.role == "Standby" for each in volume.spec.placements)


class _StandbyCopies:
    def __init__(self, cache: ClusterCache, paths: AgentPaths, *, freezer: Freezer) -> None:
        self._cache = cache
        self._paths = paths
        self._freezer = freezer

    async def send(self, handle: "VolumeHandle") -> None:
        await self._scheduler.run(handle)

    async def receive(self, handle: "VolumeHandle") -> None:
        await self._receiver.run(handle)

    async def promote(self, handle: "VolumeHandle", scratch: Path) -> Path:
        from edgekube.node.local_volumes.standby.receiver import promote

        return await promote(handle, scratch)

    @cached_property
    def _scheduler(self) -> "CopyScheduler":
        from edgekube.node.local_volumes.standby.schedule import CopyScheduler

        return CopyScheduler(self._peers(), self._freezer)

    @cached_property
    def _receiver(self) -> "Receiver":
        from edgekube.node.local_volumes.standby.receiver import Receiver

        return Receiver(self._peers())

    def _peers(self) -> "Peers":
        from edgekube.node.local_volumes.standby.peers import Peers

        return Peers(
            certificate=self._paths.broker_certificate,
            key=self._paths.key,
            find_node=lambda name: self._cache.nodes.get(Key("", name)),
        )

"""Bind a pod's volumes before the pod is bound to its node.

This is the PreBind step of kube-scheduler's VolumeBinding plugin.
"""

import asyncio

import msgspec

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.helpers import persistent_volumes as rules
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.control.writer import metadata_patch
from edgekube.client.typed import Client
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.tasks import time_limit
from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.node_info import PodInfo
from edgekube.server.scheduler.queue import SchedulingQueue
from edgekube.server.scheduler.volume_filters import VolumeBindings, are_claims_bound

BIND_TIMEOUT_SECONDS = 600.0
"""The time allowed for provisioning a volume (kube-scheduler's bindTimeoutSeconds)."""


class VolumeBindingError(EdgekubeError):
    """The pod's claims could not be bound. The message is reported in an Event."""


class VolumeBinder:
    """Writes volume bindings and waits for the PersistentVolume controller to complete them."""

    def __init__(
        self, client: Client, cache: SchedulerCache, queue: SchedulingQueue, storage_changed: asyncio.Event
    ) -> None:
        self._client = client
        self._cache = cache
        self._queue = queue
        self._storage_changed = storage_changed

    async def bind(self, pod: PodInfo, bindings: VolumeBindings, node: str) -> None:
        """Bind or provision a pod's volumes, and wait until all its claims are bound.

        Args:
            pod: The pod that was assigned to the node.
            bindings: The volumes to reserve and the claims to provision.
            node: The name of the selected node.

        Raises:
            VolumeBindingError: Binding failed or timed out, or the pod was deleted.
        """
        try:
            for volume, claim in bindings.volumes:
                await self._reserve(volume, claim)
            for claim in bindings.provision:
                await self._select(claim, node)
        except (Conflict, NotFound) as error:
            raise VolumeBindingError(f"binding volumes: {error}") from error
        try:
            async with time_limit(BIND_TIMEOUT_SECONDS):
                while not are_claims_bound(pod, self._cache.storage):
                    self._check(pod, node, bindings)
                    self._storage_changed.clear()
                    await self._storage_changed.wait()
        except TimeoutError as error:
            raise VolumeBindingError("binding volumes: timed out waiting for the condition") from error
        self._check_affinity(node, bindings)

    def _check_affinity(self, node: str, bindings: VolumeBindings) -> None:
        """Fail if a claim has received a volume on another node, such as one with its earlier data."""
        for claim in bindings.provision:
            bound = self._cache.claims.get(key_of(claim), claim)
            volume = self._cache.volumes.get(bound.spec.volume_name)
            if volume and not rules.is_usable_on_node(volume, node, self._cache.labels_of(node)):
                raise VolumeBindingError(f'binding volumes: pv "{volume.metadata.name}" is on another node')

    def _check(self, pod: PodInfo, node: str, bindings: VolumeBindings) -> None:
        if pod.uid not in self._queue:
            raise VolumeBindingError("binding volumes: the pod is gone")
        for claim in bindings.provision:
            current = self._cache.claims.get(key_of(claim))
            if current is None:
                raise VolumeBindingError(
                    f'binding volumes: persistentvolumeclaim "{claim.metadata.name}" is gone'
                )
            if (
                not rules.is_fully_bound(current)
                and current.metadata.annotations.get(rules.SELECTED_NODE) != node
            ):
                raise VolumeBindingError("binding volumes: provisioning failed for the selected node")

    async def _reserve(self, volume: core_v1.PersistentVolume, claim: core_v1.PersistentVolumeClaim) -> None:
        if rules.is_bound_to_claim(volume, claim):
            return
        annotations = {**volume.metadata.annotations, rules.BOUND_BY_CONTROLLER: "yes"}
        reserved = msgspec.structs.replace(
            volume,
            metadata=msgspec.structs.replace(volume.metadata, annotations=annotations),
            spec=msgspec.structs.replace(volume.spec, claim_ref=rules.claim_reference(claim)),
        )
        self._cache.volumes[volume.metadata.name] = await self._client.update(
            core.PERSISTENT_VOLUMES, reserved
        )

    async def _select(self, claim: core_v1.PersistentVolumeClaim, node: str) -> None:
        if claim.metadata.annotations.get(rules.SELECTED_NODE) == node:
            return
        patch = metadata_patch(
            claim.metadata.uid,
            annotations={rules.SELECTED_NODE: node},
            resourceVersion=claim.metadata.resource_version,
        )
        key = key_of(claim)
        self._cache.claims[key] = await self._client.patch(core.PERSISTENT_VOLUME_CLAIMS, key, patch)

"""Manages the devices that pods request through extended resources and resource claims."""

from collections.abc import Iterator
from dataclasses import dataclass

from edgekube.agent.kubelet.devices.container_claims import container_claims, reserved_claims
from edgekube.agent.kubelet.devices.manager import DeviceAllocation, DeviceManager
from edgekube.agent.kubelet.plugins.dra_manager import DraManager
from edgekube.api.edge.devices import DRIVER
from edgekube.api.edge.resource_claims import KIND_OF_RESOURCE, ClaimedDevices, pod_resource_claims
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.host.runtime.spec import Device


@dataclass(frozen=True, slots=True, kw_only=True)
class PodDevices:
    """Prepares, allocates and releases the devices of pods, and reports their health."""

    devices: DeviceManager
    dra: DraManager
    claims: ObjectCache[ClaimedDevices]
    node_name: str
    boot_id: str

    async def prepare_claims(self, pod: core_v1.Pod) -> None:
        """Prepare the pod's resource claims through their DRA drivers.

        Raises:
            EdgekubeError: A claim cannot be prepared.
        """
        claims = reserved_claims(pod, self.claims)
        await self.dra.prepare(pod.metadata.uid, claims.values(), boot_id=self.boot_id)

    async def unprepare_claims(self, pod: core_v1.Pod) -> None:
        """Release the pod's resource claims through their DRA drivers.

        Raises:
            EdgekubeError: A claim cannot be released.
        """
        await self.dra.unprepare(pod.metadata.uid)

    async def allocate(
        self, pod: core_v1.Pod, container: core_v1.Container
    ) -> tuple[DeviceAllocation, tuple[Device, ...]]:
        """Return a container's allocation from the device manager, and its devices from DRA drivers.

        Raises:
            ConfigError: A device is not available.
        """
        claims = container_claims(pod, container, claims=self.claims)
        allocation = await self.devices.allocate(pod, container, claims=claims)
        return allocation, tuple(self.dra.devices(claims.requests))

    def health(self, pod: core_v1.Pod) -> dict[str, tuple[core_v1.ResourceStatus, ...]]:
        """Return the allocatedResourcesStatus (KEP-4680) of each container, by container name."""
        return {
            container.name: (
                *self.devices.statuses(pod, container),
                *self._claim_statuses(pod, container.resources.claims),
            )
            for container in (*pod.spec.init_containers, *pod.spec.containers)
            if container.resources
        }

    def _claim_statuses(
        self, pod: core_v1.Pod, used: tuple[core_v1.ResourceClaim, ...]
    ) -> Iterator[core_v1.ResourceStatus]:
        for entry in used:
            key = pod_resource_claims(pod).get(entry.name)
            claim = self.claims.get(key) if key else None
            if claim is not None and pod.metadata.uid in claim.reserved_for:
                yield core_v1.ResourceStatus(
                    name=f"claim:{entry.name}/{entry.request}".removesuffix("/"),
                    resources=tuple(map(self._device_health, dict.fromkeys(claim.of_request(entry.request)))),
                )

    def _device_health(self, device: str) -> core_v1.ResourceHealth:
        if "/" in device:
            return self.dra.health_of(device)
        # A shared device is advertised as numbered shares, so check its first share too.
        health = self.devices.health_of({device, f"{device}/0"}, KIND_OF_RESOURCE)
        return core_v1.ResourceHealth(resource_id=f"{DRIVER}/{self.node_name}/{device}", health=health)

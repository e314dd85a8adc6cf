"""Advertise devices as extended resources and assign them to containers.

This follows the kubelet's cm/devicemanager. A pod's assignments are stored in a file next to its volumes.
They survive agent restarts and reboots, and are deleted when the pod terminates.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import is_sidecar
from edgekube.agent.kubelet.devices.container_claims import NO_CLAIMS, ContainerClaims
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.api import quantity
from edgekube.api.edge.resource_claims import KIND_OF_RESOURCE
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.spec import Device, Mount
from edgekube.lib.filesystem.checked import StateFile

log = logging.getLogger(__name__)

ASSIGNMENTS_FILE = ".devices"
Assignments = dict[str, dict[str, tuple[str, ...]]]
"""The device IDs of one pod, by resource and container."""


class DeviceError(ConfigError):
    """A container's devices are currently unavailable. The container waits and shows this message."""

    problem_reason = "DeviceSetupFailed"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceAllocation:
    """The device files, mounts, environment variables and groups to add to a container."""

    devices: tuple[Device, ...] = ()
    mounts: tuple[Mount, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    groups: tuple[int, ...] = ()
    """The supplementary groups that are allowed to open the devices."""


PrepareClaimed = Callable[[Mapping[str, str]], DeviceAllocation]
"""A function that returns the allocation for `ContainerClaims.claimed`, or raises DeviceError."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceOffer:
    """The IDs of the devices that one extended resource provides.

    `allocate(ids)` is called before each start of a container, and may raise DeviceError.
    """

    healthy: tuple[str, ...]
    unhealthy: tuple[str, ...] = ()
    allocate: Callable[[Sequence[str]], Awaitable[DeviceAllocation]]


def cdi_device(name: str) -> Device:
    """Return the device for a Container Device Interface (CDI) name, which the runtime resolves.

    Raises:
        DeviceError: The name does not have the form `vendor.com/class=name`.
    """
    if not re.fullmatch(r"\w[-\w.]*/[-\w.]+=[-\w.:]+", name):
        raise DeviceError(f"{name[:100]!r} is not a valid CDI device name")
    return Device(source=name, target=name, is_cdi=True)


def choose_devices(
    healthy: Sequence[str], count: int, *, taken: Collection[str], preferred: Sequence[str]
) -> tuple[str, ...]:
    """Choose up to `count` healthy devices that are not in use.

    Args:
        healthy: The IDs of the healthy devices.
        taken: The IDs that must not be chosen.
        preferred: The IDs to choose first.
    """
    usable = set(healthy).difference(taken)
    return tuple(each for each in dict.fromkeys((*preferred, *healthy)) if each in usable)[:count]


class DeviceManager:
    """Tracks all devices of this node. It calls `changed` when devices or their health change."""

    def __init__(
        self,
        config: KubeletConfig,
        changed: Callable[[], None],
        *,
        prepare_claimed: PrepareClaimed | None = None,
    ) -> None:
        self._pods = config.pods_dir
        self._changed = changed
        self._offers: dict[str, DeviceOffer] = {}
        self._file = StateFile(config.data_dir / "device-resources", set[str], is_mirrored=True)
        # Remember the resource names. After a reboot, pods are known before the plugins register, and they
        # must not start without their devices.
        self._resources = self._file.load() or set()
        self._lock = asyncio.Lock()
        self._prepare_claimed = prepare_claimed

    def offer(self, resource: str, offer: DeviceOffer) -> None:
        """Replace the list of devices that the node advertises for an extended resource."""
        old = self._offers.get(resource)
        self._offers[resource] = offer
        if resource not in self._resources:
            self._resources.add(resource)
            try:
                self._file.save(self._resources)
            except OSError as error:
                log.warning("cannot save the name of device resource %s to disk: %s", resource, error)
        if old is None or (old.healthy, old.unhealthy) != (offer.healthy, offer.unhealthy):
            self._changed()

    def capacity(self) -> dict[str, str]:
        """Return the total number of devices of each extended resource."""
        return self._count(lambda offer: len(offer.healthy) + len(offer.unhealthy))

    def allocatable(self) -> dict[str, str]:
        """Return the number of healthy devices of each extended resource."""
        return self._count(lambda offer: len(offer.healthy))

    def health_of(self, ids: set[str], resources: Iterable[str]) -> str:
        """Return the combined health of the devices in `ids`, as the given extended resources report it.

        The result is "Healthy" if any of the resources lists one of the devices as healthy. It is "Unknown"
        if none of the resources is advertised yet, and "Unhealthy" otherwise.
        """
        offers = [self._offers[name] for name in resources if name in self._offers]
        if not offers:
            return "Unknown"
        return "Unhealthy" if all(ids.isdisjoint(offer.healthy) for offer in offers) else "Healthy"

    def statuses(self, pod: core_v1.Pod, container: core_v1.Container) -> Iterator[core_v1.ResourceStatus]:
        """Yield the health of the devices that were assigned for a container's resource limits."""
        for resource in sorted(
            self._resources.intersection(container.resources.limits if container.resources else ())
        ):
            assigned = _read(PodFolder.of(self._pods, pod).volume(ASSIGNMENTS_FILE))
            if ids := assigned.get(resource, {}).get(container.name):
                health = (
                    core_v1.ResourceHealth(resource_id=each, health=self.health_of({each}, [resource]))
                    for each in ids
                )
                yield core_v1.ResourceStatus(name=resource, resources=tuple(health))

    def _count(self, count: Callable[[DeviceOffer], int]) -> dict[str, str]:
        offered = {name: quantity.canonical(str(count(offer))) for name, offer in self._offers.items()}
        return dict.fromkeys(self._resources, "0") | offered

    async def allocate(
        self, pod: core_v1.Pod, container: core_v1.Container, *, claims: ContainerClaims = NO_CLAIMS
    ) -> DeviceAllocation:
        """Allocate the devices for a container's claims and resource limits.

        A restarted container gets the same devices as before if possible.

        Args:
            claims: The devices that ResourceClaims assign to the container or withhold from it, as returned
                by `container_claims`.

        Raises:
            DeviceError: The devices are not available.
            OSError: The assignment cannot be saved.
        """
        limits = container.resources.limits if container.resources else {}
        parts = [await self._claimed(claims)] if claims.claimed else []
        for resource in sorted(self._resources.union(KIND_OF_RESOURCE).intersection(limits)):
            if count := quantity.value(limits[resource]):
                async with self._lock:
                    ids = await asyncio.to_thread(
                        self._assign, pod, container.name, resource=resource, count=count, claims=claims
                    )
                parts.append(await self._offers[resource].allocate(ids))
        return DeviceAllocation(
            devices=tuple(device for part in parts for device in part.devices),
            mounts=tuple(mount for part in parts for mount in part.mounts),
            env={name: value for part in parts for name, value in part.env.items()},
            groups=tuple(group for part in parts for group in part.groups),
        )

    def release(self, pod: core_v1.Pod) -> None:
        """Make the devices of a stopped pod available to other pods. It gets new ones if it starts again."""
        try:
            PodFolder.of(self._pods, pod).volume(ASSIGNMENTS_FILE).unlink(missing_ok=True)
        except OSError as error:
            log.warning("cannot release the devices of pod %s: %s", pod.metadata.name, error)

    async def _claimed(self, claims: ContainerClaims) -> DeviceAllocation:
        if self._prepare_claimed is None:
            raise DeviceError("this node has no devices for resource claims")
        async with self._lock:
            # A pod that bypassed the scheduler may already hold the device through its resource limits.
            taken = await asyncio.to_thread(self._all_assigned)
        if used := taken.intersection(claims.claimed.values()) - claims.admin_access:
            raise DeviceError(
                f"device {min(used)} is in use by another container; waiting for it",
                problem_reason="DeviceInUse",
            )
        return self._prepare_claimed(claims.claimed)

    def _all_assigned(self) -> set[str]:
        assignments = (_read(PodFolder(folder).volume(ASSIGNMENTS_FILE)) for folder in self._pods.iterdir())
        by_container = (pod.get(resource, {}) for pod in assignments for resource in KIND_OF_RESOURCE)
        return {each for containers in by_container for ids in containers.values() for each in ids}

    def _assign(
        self, pod: core_v1.Pod, container: str, *, resource: str, count: int, claims: ContainerClaims
    ) -> tuple[str, ...]:
        file = PodFolder.of(self._pods, pod).volume(ASSIGNMENTS_FILE)
        others = {PodFolder(folder).volume(ASSIGNMENTS_FILE) for folder in self._pods.iterdir()} - {file}
        taken = {each for other in others for ids in _read(other).get(resource, {}).values() for each in ids}
        assigned = _read(file)
        by_container = assigned.setdefault(resource, {})
        preferred = list(by_container.pop(container, ()))
        # Init containers finish before the other containers start, so their devices can be reused.
        init_containers = {each.name for each in pod.spec.init_containers if not is_sidecar(each)}
        app_containers = (
            {each.name for each in pod.spec.containers} if container in init_containers else set()
        )
        for name, ids in by_container.items():
            (preferred.extend if name in init_containers | app_containers else taken.update)(ids)
        offer = self._offers.get(resource)
        by_container[container] = choose_devices(
            offer.healthy if offer else (),
            count,
            taken=taken | claims.reserved,
            preferred=(*claims.preferred, *preferred),
        )
        if len(by_container[container]) < count:
            raise DeviceError(
                f"requested number of devices unavailable for {resource}. "
                f"Requested: {count}, Available: {len(by_container[container])}",
                problem_reason="DeviceInUse"
                if offer and len(offer.healthy) >= count
                else "DeviceDisconnected",
            )
        StateFile(file, Assignments).save(assigned)
        return by_container[container]


def _read(file: Path) -> Assignments:
    return StateFile(file, Assignments).load() or {}

"""The cloud provider interface for load balancers, instance metadata and volumes.

It is a small version of k8s.io/cloud-provider. A provider returns None for a feature that it does not
support.

The Kubernetes API is the source of truth. After a restart, the provider's `adopt` method receives the
addresses that Services already have, so a provider needs no storage of its own.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.reserved_addresses import Reservation


class CloudError(EdgekubeError):
    """A cloud provider operation failed. The message gives the reason."""


class BadCloudConfig(CloudError):
    """The provider's configuration is invalid. The message names the invalid entry."""


class AddressUnavailable(CloudError):
    """No load balancer address can be assigned.

    The pool is missing or exhausted, or the requested address or port is in use.
    """


Port = tuple[str, int]
"""A protocol and a port number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CloudNode:
    """The properties of a node that a cloud provider needs."""

    name: str
    addresses: tuple[str, ...] = ()
    """The node's IP addresses in order of preference, with external addresses before internal ones."""
    provider_id: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    reserved_ports: frozenset[Port] = frozenset()
    """The ports that the machine itself needs, such as SSH.

    A load balancer cannot use them on the node's addresses.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceMetadata:
    """The zone, region and type of a node's machine, like cloud-provider's InstanceMetadata.

    Unknown values are "".
    """

    zone: str = ""
    region: str = ""
    type: str = ""
    shut_down: bool = False
    provider_id: str = ""
    external_addresses: tuple[str, ...] = ()
    """The public addresses, which may not be assigned to an interface.

    They are used only if `provider_id` is set.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadBalancer:
    """The desired state of the load balancer for a Service of type LoadBalancer."""

    uid: str
    name: str
    """The Service's `namespace/name`, for use in messages."""
    ports: frozenset[Port]
    ip_families: tuple[str, ...] = ("IPv4",)
    """The IP families that should each get an address, if the provider supports them."""
    requested_ip: str = ""
    """The address in `spec.loadBalancerIP`, or "" to accept any address."""
    annotations: Mapping[str, str] = field(default_factory=dict)
    current_ips: tuple[str, ...] = ()
    """The addresses that are currently in the Service's status."""
    machine_ips: frozenset[str] = frozenset()
    """The addresses of the cluster's nodes and servers, which must not be assigned from a pool."""
    reservations: tuple[Reservation, ...] = ()
    """The other addresses that must not be assigned from a pool."""
    node_ports: Mapping[Port, int] = field(default_factory=dict)
    source_ranges: tuple[str, ...] = ()
    provider: str = ""
    """The name of the provider that `spec.loadBalancerClass` selects."""


@dataclass(frozen=True, slots=True)
class LoadBalancerStatus:
    """The external addresses of a load balancer.

    If they belong to an address `pool`, a node must answer ARP and NDP requests for them on the LAN.
    """

    addresses: tuple[str, ...]
    pool: str = ""
    hostname: str = ""
    ignored: tuple[str, ...] = ()
    """The Service's annotations and fields that are meant for a load balancer, but have no effect."""
    proxied: bool = False
    """Whether the addresses belong to a proxy, so that nodes do not intercept their traffic (ipMode: Proxy).
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeRequest:
    """A request to create a disk. `parameters` come from its StorageClass."""

    name: str
    gibibytes: int
    zone: str
    parameters: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CloudVolume:
    """A disk that exists in the cloud."""

    id: str
    gibibytes: int
    zone: str


class InstanceProvider(Protocol):
    """The interface for machine metadata, like cloud-provider's InstancesV2."""

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return the metadata of a node's machine.

        Returns:
            The zone, region and type of the machine. None means that the machine no longer exists, so the
            Node may be deleted.

        Raises:
            CloudError: The cloud cannot be queried.
        """
        ...


class LoadBalancerProvider(Protocol):
    """The interface for load balancers, like cloud-provider's LoadBalancer."""

    def adopt(self, known: Iterable[LoadBalancer]) -> None:
        """Restore the load balancer address assignments from the statuses of existing Services.

        This is called once, before any load balancer is created or updated. The oldest Service comes first in
        `known`.
        """
        ...

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Create or update a load balancer that forwards to `nodes`. This method is idempotent.

        Raises:
            AddressUnavailable: No address can be assigned.
            CloudError: The operation failed for another reason.
        """
        ...

    async def delete(self, uid: str) -> None:
        """Delete a load balancer and release its addresses. Do nothing if it does not exist.

        Raises:
            CloudError: The operation failed.
        """
        ...


class VolumeProvider(Protocol):
    """The interface for disks, like the CSI Controller service.

    Disks are identified by ID or by name. All methods are idempotent and raise CloudError on failure.
    """

    async def create(self, request: VolumeRequest) -> CloudVolume:
        """Create a disk, or return the existing disk with the requested name."""
        ...

    async def attach(self, volume: str, provider_id: str) -> tuple[str, ...]:
        """Attach a disk to a machine, and return the device paths where it may appear.

        The disk must not be attached to another machine.
        """
        ...

    async def detach(self, volume: str, provider_id: str) -> None:
        """Detach a disk if it is attached to this machine."""
        ...

    async def delete(self, volume: str) -> None:
        """Delete a disk that is not attached. Do nothing if it does not exist."""
        ...


class CloudProvider(Protocol):
    """The interface of a cloud provider, which gives access to its optional features."""

    @property
    def name(self) -> str:
        """The name of the provider, which is also its URL scheme."""
        ...

    @property
    def instances(self) -> InstanceProvider | None:
        """The provider of instance metadata, or None if it is not supported."""
        ...

    @property
    def load_balancers(self) -> LoadBalancerProvider | None:
        """The provider of load balancers, or None if they are not supported."""
        ...

    @property
    def volumes(self) -> VolumeProvider | None:
        """The provider of disks, or None if they are not supported."""
        ...

    def configure(self, data: Mapping[str, str]) -> None:
        """Apply the data of the ConfigMap kube-system/cloud-config, which is {} if it does not exist.

        Raises:
            BadCloudConfig: The data is invalid. The previous configuration stays in effect.
        """
        ...

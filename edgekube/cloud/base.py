"""
Cloud provider port: load balancers, instance metadata and volumes (a small k8s.io/cloud-provider).

A provider that lacks one of them has None in its place. The API is the source of truth: after a restart `adopt`
passes the addresses that Services have, so a provider needs no store of its own.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from edgekube.lib.errors import EdgekubeError


class CloudError(EdgekubeError):
    """The provider cannot do it now; `str()` says why."""


class BadCloudConfig(CloudError):
    """The provider's configuration is not understood; the message names the entry."""


class AddressUnavailable(CloudError):
    """No address can be assigned: the pool is exhausted or missing, or address or port are taken."""


Port = tuple[str, int]
"""Protocol and number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CloudNode:
    """A node as a provider sees it."""

    name: str
    addresses: tuple[str, ...] = ()
    """Those to reach it at, best first: external before internal ones."""
    provider_id: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    reserved_ports: frozenset[Port] = frozenset()
    """Ports the machine needs itself, such as ssh: never a load balancer's at its addresses."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceMetadata:
    """Zone, region and type of a node's machine; "" where unknown (cloud-provider: InstanceMetadata)."""

    zone: str = ""
    region: str = ""
    type: str = ""
    shut_down: bool = False
    provider_id: str = ""
    external_addresses: tuple[str, ...] = ()
    """Public addresses, which the machine's own interfaces may not show; they count if there is a `provider_id`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadBalancer:
    """The load balancer that a Service of type LoadBalancer asks for."""

    uid: str
    name: str
    """`namespace/name`, for messages."""
    ports: frozenset[Port]
    ip_families: tuple[str, ...] = ("IPv4",)
    """The IP families to have an address of each, where the provider can."""
    requested_ip: str = ""
    """The address requested (spec.loadBalancerIP); "" for any."""
    annotations: Mapping[str, str] = field(default_factory=dict)
    current_ips: tuple[str, ...] = ()
    """Addresses in the Service's status."""
    machine_ips: frozenset[str] = frozenset()
    """Addresses of the cluster's nodes and servers, which no pool may give away."""
    node_ports: Mapping[Port, int] = field(default_factory=dict)
    source_ranges: tuple[str, ...] = ()
    provider: str = ""
    """The provider that spec.loadBalancerClass names."""


@dataclass(frozen=True, slots=True)
class LoadBalancerStatus:
    """External addresses of a load balancer. `announced`: a node must answer ARP and NDP for them on the LAN."""

    addresses: tuple[str, ...]
    announced: bool = False
    hostname: str = ""
    proxied: bool = False
    """Whether the addresses belong to a proxy. Nodes then do not intercept traffic to them (ipMode: Proxy)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeRequest:
    """A disk to be made; `parameters` are its StorageClass's."""

    name: str
    gibibytes: int
    zone: str
    parameters: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CloudVolume:
    """A disk of the cloud."""

    id: str
    gibibytes: int
    zone: str


class InstanceProvider(Protocol):
    """Metadata of nodes' machines (cloud-provider: InstancesV2)."""

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return what is known of a node's machine; None: it is no more, so the node may be deleted. Raises CloudError."""
        ...


class LoadBalancerProvider(Protocol):
    """Load balancers (cloud-provider: LoadBalancer)."""

    def adopt(self, known: Iterable[LoadBalancer]) -> None:
        """Restore assignments from Services' statuses, the oldest first; called once, before `ensure`."""
        ...

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Create or update a load balancer to `nodes`; idempotent. Raises CloudError, AddressUnavailable."""
        ...

    async def delete(self, uid: str) -> None:
        """Release a load balancer's addresses; an unknown one is no error. Raises CloudError."""
        ...


class VolumeProvider(Protocol):
    """Disks, by id or name (CSI: the Controller service). All methods may be repeated, and raise CloudError."""

    async def create(self, request: VolumeRequest) -> CloudVolume:
        """Create a disk, or return the one of that name."""
        ...

    async def attach(self, volume: str, provider_id: str) -> tuple[str, ...]:
        """Attach a disk that no other machine has; return the paths at one of which it will appear."""
        ...

    async def detach(self, volume: str, provider_id: str) -> None:
        """Detach a disk if this machine has it."""
        ...

    async def delete(self, volume: str) -> None:
        """Delete a disk that is not attached; an unknown one is no error."""
        ...


class CloudProvider(Protocol):
    """A provider."""

    @property
    def name(self) -> str:
        """Name of the provider, as in its URL's scheme."""
        ...

    @property
    def instances(self) -> InstanceProvider | None:
        """Instance metadata; None when not supported."""
        ...

    @property
    def load_balancers(self) -> LoadBalancerProvider | None:
        """Load balancers; None when not supported."""
        ...

    @property
    def volumes(self) -> VolumeProvider | None:
        """Disks; None when not supported."""
        ...

    def configure(self, data: Mapping[str, str]) -> None:
        """Take the entries of the ConfigMap kube-system/cloud-config, {} for none; raises BadCloudConfig and keeps the old."""
        ...

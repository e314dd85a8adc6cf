"""An in-memory cloud provider for tests, with instances, load balancers and volumes."""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address

from edgekube.server.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudError,
    CloudNode,
    CloudProvider,
    CloudVolume,
    InstanceMetadata,
    LoadBalancer,
    LoadBalancerStatus,
    VolumeRequest,
)

FIRST_ADDRESS = IPv4Address("198.51.100.1")
"""The first load balancer address, which is in TEST-NET-2 (RFC 5737)."""
DEFAULT_POOL_SIZE = 16


def open_cloud(_url: str) -> CloudProvider:
    """Return an empty fake cloud provider.

    Its `size` setting is the number of IP addresses that are available for load balancers.
    """
    return FakeCloud()


class FakeVolumes:
    """In-memory cloud volumes. The ID of a volume is its name."""

    def __init__(self) -> None:
        self.disks: dict[str, CloudVolume] = {}
        self.attached: dict[str, str] = {}
        """The providerID of the machine to which each volume is attached, by volume ID."""

    async def create(self, request: VolumeRequest) -> CloudVolume:
        """Create a volume, or return the existing volume with the same name."""
        return self.disks.setdefault(request.name, CloudVolume(request.name, request.gibibytes, request.zone))

    async def attach(self, volume: str, provider_id: str) -> tuple[str, ...]:
        """Attach a volume to a machine and return its device paths."""
        if volume not in self.disks or self.attached.setdefault(volume, provider_id) != provider_id:
            raise CloudError(f"volume {volume} does not exist, or is attached to another machine")
        return (f"/dev/disk/by-id/{volume}",)

    async def detach(self, volume: str, provider_id: str) -> None:
        """Detach a volume if it is attached to this machine."""
        if self.attached.get(volume) == provider_id:
            del self.attached[volume]

    async def delete(self, volume: str) -> None:
        """Delete a volume. Raise CloudError if it is still attached."""
        if volume in self.attached:
            raise CloudError(f"volume {volume} is attached")
        self.disks.pop(volume, None)


class FakeCloud:
    """A fake cloud provider.

    Its load balancers are outside the cluster, so nodes do not announce their IP addresses on the LAN.
    """

    name = "fake"

    def __init__(self) -> None:
        self.machines: dict[str, InstanceMetadata] = {}
        """The instances by node name. A node without an entry counts as deleted from the cloud."""
        self.targets: dict[str, tuple[str, ...]] = {}
        """The names of the nodes that each load balancer forwards to, by load balancer UID."""
        self._address_owners: dict[str, str] = {}
        self._size = DEFAULT_POOL_SIZE
        self.volumes = FakeVolumes()

    @property
    def instances(self) -> "FakeCloud":
        """Return this fake cloud provider, which also implements the interface for instances."""
        return self

    @property
    def load_balancers(self) -> "FakeCloud":
        """Return this fake cloud provider, which also implements the interface for load balancers."""
        return self

    def configure(self, data: Mapping[str, str]) -> None:
        """Read `size`, the number of available load balancer IP addresses, from the configuration."""
        size = data.get("size", str(DEFAULT_POOL_SIZE))
        if not size.isdigit():
            raise BadCloudConfig(f"size must be a number, got {size!r}")
        self._size = int(size)

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return the metadata of a node's instance, or None if the instance does not exist."""
        return self.machines.get(node.name)

    def adopt(self, known: Iterable[LoadBalancer]) -> None:
        """Restore the IP address of each load balancer from the status of its existing Service."""
        for balancer in known:
            for address in balancer.current_ips[:1]:
                self._address_owners.setdefault(address, balancer.uid)

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Assign an address to a load balancer and record its target nodes."""
        assigned = next((address for address, uid in self._address_owners.items() if uid == balancer.uid), "")
        if balancer.requested_ip and assigned != balancer.requested_ip:
            self._address_owners.pop(assigned, None)
            assigned = ""
        if not assigned:
            pool = (str(FIRST_ADDRESS + number) for number in range(self._size))
            free = [address for address in pool if address not in self._address_owners]
            assigned = next((a for a in free if balancer.requested_ip in {"", a}), "")
            if not assigned:
                raise AddressUnavailable(f"no address is left for {balancer.name}")
            self._address_owners[assigned] = balancer.uid
        self.targets[balancer.uid] = tuple(sorted(node.name for node in nodes))
        return LoadBalancerStatus((assigned,))

    async def delete(self, uid: str) -> None:
        """Delete a load balancer and release its address."""
        self.targets.pop(uid, None)
        self._address_owners = {
            address: owner for address, owner in self._address_owners.items() if owner != uid
        }

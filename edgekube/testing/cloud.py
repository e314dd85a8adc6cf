"""In-memory cloud provider for tests, with instances and load balancers that can be read and removed."""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address

from edgekube.cloud.base import (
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

FIRST = IPv4Address("198.51.100.1")
"""Of TEST-NET-2 (RFC 5737)."""
SIZE = 16


def open_cloud(_url: str) -> CloudProvider:
    """Open an empty cloud; `size` in its configuration is how many addresses it has."""
    return FakeCloud()


class FakeVolumes:
    """Disks whose ids are their names."""

    def __init__(self) -> None:
        self.disks: dict[str, CloudVolume] = {}
        self.attached: dict[str, str] = {}
        """Disk → providerID."""

    async def create(self, request: VolumeRequest) -> CloudVolume:
        """Create."""
        return self.disks.setdefault(request.name, CloudVolume(request.name, request.gibibytes, request.zone))

    async def attach(self, volume: str, provider_id: str) -> tuple[str, ...]:
        """Attach."""
        if volume not in self.disks or self.attached.setdefault(volume, provider_id) != provider_id:
            raise CloudError(f"volume {volume} does not exist, or is attached to another machine")
        return (f"/dev/disk/by-id/{volume}",)

    async def detach(self, volume: str, provider_id: str) -> None:
        """Detach."""
        if self.attached.get(volume) == provider_id:
            del self.attached[volume]

    async def delete(self, volume: str) -> None:
        """Delete."""
        if volume in self.attached:
            raise CloudError(f"volume {volume} is attached")
        self.disks.pop(volume, None)


class FakeCloud:
    """A provider whose balancers forward by themselves: nothing is announced by nodes."""

    name = "fake"

    def __init__(self) -> None:
        self.machines: dict[str, InstanceMetadata] = {}
        """By node name; a node without one is unknown to the cloud, so gone."""
        self.targets: dict[str, tuple[str, ...]] = {}
        """Balancer uid → names of the nodes it leads to."""
        self._given: dict[str, str] = {}
        self._size = SIZE
        self.volumes = FakeVolumes()

    @property
    def instances(self) -> "FakeCloud":
        """Itself."""
        return self

    @property
    def load_balancers(self) -> "FakeCloud":
        """Itself."""
        return self

    def configure(self, data: Mapping[str, str]) -> None:
        """Take `size`."""
        size = data.get("size", str(SIZE))
        if not size.isdigit():
            raise BadCloudConfig(f"size: {size!r} is no number")
        self._size = int(size)

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return the machine."""
        return self.machines.get(node.name)

    def adopt(self, known: Iterable[LoadBalancer]) -> None:
        """Restore assignments from Services' statuses."""
        for balancer in known:
            for address in balancer.current_ips[:1]:
                self._given.setdefault(address, balancer.uid)

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Assign an address."""
        mine = next((address for address, uid in self._given.items() if uid == balancer.uid), "")
        if balancer.requested_ip and mine != balancer.requested_ip:
            self._given.pop(mine, None)
            mine = ""
        if not mine:
            pool = (str(FIRST + number) for number in range(self._size))
            free = [address for address in pool if address not in self._given]
            mine = next((a for a in free if balancer.requested_ip in {"", a}), "")
            if not mine:
                raise AddressUnavailable(f"no address is left for {balancer.name}")
            self._given[mine] = balancer.uid
        self.targets[balancer.uid] = tuple(sorted(node.name for node in nodes))
        return LoadBalancerStatus((mine,))

    async def delete(self, uid: str) -> None:
        """Release the address."""
        self.targets.pop(uid, None)
        self._given = {address: owner for address, owner in self._given.items() if owner != uid}

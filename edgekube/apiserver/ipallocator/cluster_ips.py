"""Cluster IP allocation from the configured Service ranges and further ServiceCIDRs."""

import ipaddress
from collections.abc import Collection, Iterable, Iterator, Sequence

from edgekube.apiserver.ipallocator.allocator import AllocationMap, RangeAllocator, static_address_band

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
DEFAULT_CIDR = "kubernetes"
"""The ServiceCIDR of the configured range."""
API_SERVICE_OFFSET = 1
DNS_OFFSET = 10
"""Offsets that are only given by name: the API's Service and the cluster's DNS."""
SMALL = 2
"""Networks with so few addresses have none for themselves and for broadcast."""


class FamilyAllocator:
    """Allocates addresses of one IP family; each once, also where ranges overlap."""

    def __init__(self, network: Network) -> None:
        self.network = network
        """The configured range."""
        self.allocations = AllocationMap()
        self._pools: dict[str, dict[Network, RangeAllocator]] = {}
        self.add_cidr(DEFAULT_CIDR, (self.network,))

    def __contains__(self, number: int) -> bool:
        return any(number in allocator for pools in self._pools.values() for allocator in pools.values())

    def __str__(self) -> str:
        return ", ".join(str(network) for pools in self._pools.values() for network in pools)

    def add_cidr(self, name: str, networks: Iterable[Network]) -> None:
        """Allocate from the networks of a ServiceCIDR as well."""
        before = self._pools.get(name, {})
        mine = [network for network in networks if network.version == self.network.version]
        self._pools[name] = {network: before.get(network) or self._pool(network) for network in mine}

    def remove_cidr(self, name: str) -> None:
        """Allocate no more from a ServiceCIDR."""
        self._pools.pop(name, None)

    def names(self) -> Sequence[str]:
        """Return the names of the ServiceCIDRs."""
        return tuple(self._pools)

    def others(self, name: str) -> Sequence[Network]:
        """Return the networks of all ServiceCIDRs but one."""
        return [network for other, pools in self._pools.items() if other != name for network in pools]

    def address(self, number: int) -> str:
        """Return a number as an address."""
        return str(type(self.network.network_address)(number))

    def allocate_next(self) -> int | None:
        """Allocate any address; None when every range is full."""
        for pools in self._pools.values():
            for allocator in pools.values():
                if (number := allocator.allocate_next()) is not None:
                    return number
        return None

    def _pool(self, network: Network) -> RangeAllocator:
        first = int(network.network_address)
        last = int(network.broadcast_address)
        reserved: tuple[int, ...] = ()
        if network == self.network:
            reserved = (first + API_SERVICE_OFFSET, first + DNS_OFFSET)
        if network.num_addresses > SMALL:
            first = first + 1
            last = last - 1
        band = static_address_band(network.num_addresses)
        return RangeAllocator(first, last, allocations=self.allocations, band=band, reserved=reserved)


class ClusterIpAllocator:
    """Allocates cluster IPs of each IP family that Services have, the primary family first."""

    def __init__(self, *cidrs: str) -> None:
        networks = [ipaddress.ip_network(cidr) for cidr in cidrs if cidr]
        self._ranges = {f"IPv{network.version}": FamilyAllocator(network) for network in networks}

    def __iter__(self) -> Iterator[FamilyAllocator]:
        return iter(self._ranges.values())

    @property
    def names(self) -> Sequence[str]:
        """`IPv4` and `IPv6`, or one of them."""
        return tuple(self._ranges)

    @property
    def networks(self) -> Sequence[Network]:
        """The configured ranges."""
        return [ranges.network for ranges in self]

    def of(self, family: str) -> FamilyAllocator:
        """Return the allocator of a family; raises KeyError."""
        return self._ranges[family]

    def allocate(self, address: str) -> None:
        """Allocate this address; always True for families that the cluster does not have."""
        if ranges := self._ranges.get(family_of(address)):
            ranges.allocations.allocate(number_of(address))

    def release(self, address: str) -> None:
        """Release an address."""
        if ranges := self._ranges.get(family_of(address)):
            ranges.allocations.release(number_of(address))

    def retain(self, used: Iterable[str], before: float) -> Sequence[str]:
        """Keep the addresses used, and those allocated since `before`; return the leaked ones."""
        numbers: dict[str, list[int]] = {}
        for address in used:
            numbers.setdefault(family_of(address), []).append(number_of(address))
        return [
            ranges.address(number)
            for family, ranges in self._ranges.items()
            for number in ranges.allocations.retain(numbers.get(family, ()), before)
        ]

    def allocated(self) -> Iterator[str]:
        """Yield every allocated address."""
        for ranges in self:
            yield from map(ranges.address, ranges.allocations)

    def add_cidr(self, name: str, networks: Sequence[Network]) -> None:
        """Allocate from the networks of a ServiceCIDR as well."""
        for ranges in self:
            ranges.add_cidr(name, networks)

    def remove_cidr(self, name: str) -> None:
        """Allocate no more from a ServiceCIDR."""
        for ranges in self:
            ranges.remove_cidr(name)

    def cidrs(self) -> Collection[str]:
        """Return the names of the ServiceCIDRs."""
        return {name for ranges in self for name in ranges.names()}

    def others(self, name: str) -> Sequence[Network]:
        """Return the networks of all ServiceCIDRs but one."""
        return [network for ranges in self for network in ranges.others(name)]


def number_of(address: str) -> int:
    """Return an address as a number; raises ValueError."""
    return int(ipaddress.ip_address(address))


def family_of(address: str) -> str:
    """Return `IPv4` or `IPv6`."""
    return "IPv6" if ":" in address else "IPv4"

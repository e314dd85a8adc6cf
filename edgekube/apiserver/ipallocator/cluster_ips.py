"""Allocates cluster IPs from the configured service CIDRs and from additional ServiceCIDR objects."""

import ipaddress
from collections.abc import Collection, Iterable, Iterator, Sequence

from edgekube.apiserver.ipallocator.allocator import AllocationMap, RangeAllocator, static_address_band

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
DEFAULT_CIDR = "kubernetes"
"""The name of the ServiceCIDR object that holds the configured service CIDRs."""
API_SERVICE_OFFSET = 1
"""The offset of the `kubernetes` Service's address in the CIDR. It is never allocated automatically."""
DNS_OFFSET = 10
"""The offset of the cluster DNS address in the CIDR. It is never allocated automatically."""
MAX_SIZE_WITHOUT_BROADCAST = 2
"""A network with at most this many addresses has no separate network and broadcast address."""


class FamilyAllocator:
    """Allocates the addresses of one IP family. No address is used twice, even if CIDRs overlap."""

    def __init__(self, network: Network) -> None:
        self.network = network
        """The configured service CIDR of this family."""
        self.allocations = AllocationMap()
        self._pools: dict[str, dict[Network, RangeAllocator]] = {}
        self.add_cidr(DEFAULT_CIDR, (self.network,))

    def __contains__(self, number: int) -> bool:
        return any(number in allocator for pools in self._pools.values() for allocator in pools.values())

    def __str__(self) -> str:
        return ", ".join(str(network) for pools in self._pools.values() for network in pools)

    def add_cidr(self, name: str, networks: Iterable[Network]) -> None:
        """Add or update a ServiceCIDR, so that addresses are also allocated from its networks."""
        previous = self._pools.get(name, {})
        same_family = [network for network in networks if network.version == self.network.version]
        self._pools[name] = {network: previous.get(network) or self._pool(network) for network in same_family}

    def remove_cidr(self, name: str) -> None:
        """Stop allocating addresses from a ServiceCIDR."""
        self._pools.pop(name, None)

    def names(self) -> Sequence[str]:
        """Return the names of the ServiceCIDRs."""
        return tuple(self._pools)

    def others(self, name: str) -> Sequence[Network]:
        """Return the networks of all ServiceCIDRs except the named one."""
        return [network for other, pools in self._pools.items() if other != name for network in pools]

    def address(self, number: int) -> str:
        """Convert an integer to an IP address of this family."""
        return str(type(self.network.network_address)(number))

    def allocate_next(self) -> int | None:
        """Allocate a free address and return it as an integer, or None if all CIDRs are full."""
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
        if network.num_addresses > MAX_SIZE_WITHOUT_BROADCAST:
            first = first + 1
            last = last - 1
        band = static_address_band(network.num_addresses)
        return RangeAllocator(first, last, allocations=self.allocations, band=band, reserved=reserved)


class ClusterIpAllocator:
    """Allocates cluster IPs with one allocator per IP family. The primary family comes first."""

    def __init__(self, *cidrs: str) -> None:
        networks = [ipaddress.ip_network(cidr) for cidr in cidrs if cidr]
        self._allocators = {f"IPv{network.version}": FamilyAllocator(network) for network in networks}

    def __iter__(self) -> Iterator[FamilyAllocator]:
        return iter(self._allocators.values())

    @property
    def names(self) -> Sequence[str]:
        """The cluster's IP families (`IPv4`, `IPv6` or both), with the primary family first."""
        return tuple(self._allocators)

    @property
    def networks(self) -> Sequence[Network]:
        """The configured service CIDRs."""
        return [allocator.network for allocator in self]

    def of(self, family: str) -> FamilyAllocator:
        """Return the allocator for an IP family. Raise KeyError if the cluster lacks that family."""
        return self._allocators[family]

    def allocate(self, address: str) -> None:
        """Mark an address as allocated. Do nothing if the cluster lacks its IP family."""
        if allocator := self._allocators.get(family_of(address)):
            allocator.allocations.allocate(number_of(address))

    def release(self, address: str) -> None:
        """Release an address so that it can be allocated again."""
        if allocator := self._allocators.get(family_of(address)):
            allocator.allocations.release(number_of(address))

    def retain(self, used: Iterable[str], before: float) -> Sequence[str]:
        """Synchronize the allocations with the cluster IPs that are in use.

        Args:
            used: The addresses that are in use.
            before: A time on the monotonic clock. Unused addresses that were allocated before that time are
                released.

        Returns:
            The leaked addresses that this call released.
        """
        numbers: dict[str, list[int]] = {}
        for address in used:
            numbers.setdefault(family_of(address), []).append(number_of(address))
        return [
            allocator.address(number)
            for family, allocator in self._allocators.items()
            for number in allocator.allocations.retain(numbers.get(family, ()), before)
        ]

    def allocated(self) -> Iterator[str]:
        """Yield every allocated address."""
        for allocator in self:
            yield from map(allocator.address, allocator.allocations)

    def add_cidr(self, name: str, networks: Sequence[Network]) -> None:
        """Add or update a ServiceCIDR, so that addresses are also allocated from its networks."""
        for allocator in self:
            allocator.add_cidr(name, networks)

    def remove_cidr(self, name: str) -> None:
        """Stop allocating addresses from a ServiceCIDR."""
        for allocator in self:
            allocator.remove_cidr(name)

    def cidrs(self) -> Collection[str]:
        """Return the names of the ServiceCIDRs."""
        return {name for allocator in self for name in allocator.names()}

    def others(self, name: str) -> Sequence[Network]:
        """Return the networks of all ServiceCIDRs except the named one."""
        return [network for allocator in self for network in allocator.others(name)]


def number_of(address: str) -> int:
    """Convert an IP address to an integer. Raise ValueError if it is malformed."""
    return int(ipaddress.ip_address(address))


def family_of(address: str) -> str:
    """Return the IP family of an address, which is `IPv4` or `IPv6`."""
    return "IPv6" if ":" in address else "IPv4"

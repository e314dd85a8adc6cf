"""Lists the IP addresses that cannot serve as a load balancer's address or as the servers' virtual IP."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

Network = IPv4Network | IPv6Network
_SPECIAL = {
    "a multicast address": ("224.0.0.0/4", "ff00::/8"),
    "a loopback address": ("127.0.0.0/8", "::1/128"),
    "a reserved address": ("0.0.0.0/8", "255.255.255.255/32", "::/128", "::ffff:0:0/96"),
    "a link-local IPv6 address": ("fe80::/10",),
}


@dataclass(frozen=True, slots=True)
class Reservation:
    """Addresses that have another purpose. `description` completes the sentence "The address is ..."."""

    network: Network
    description: str
    is_disputed: bool = False
    """Whether only some nodes report this. A node can report anything, so a Service keeps its address."""


@dataclass(frozen=True, slots=True)
class Lans:
    """The subnets to which one machine is connected, and the addresses of its default routers."""

    subnets: tuple[Network, ...] = ()
    routers: tuple[Network, ...] = ()
    """Each router as a network of one address."""

    def contains(self, address: str) -> bool:
        """Return whether an address is in one of the subnets."""
        parsed = ip_address(address)
        return any(parsed in subnet for subnet in self.subnets)

    def reservations(self) -> Iterator[Reservation]:
        """Yield the addresses that this machine must not announce."""
        for router in self.routers:
            yield Reservation(router, "the address of the router")
        for subnet in self.subnets:
            # A subnet of two addresses reserves neither (RFC 3021 and RFC 6164).
            if subnet.num_addresses <= 2:
                continue
            # A route to a part of the LAN, such as one for Docker's macvlan, has no special addresses.
            if any(other.prefixlen < subnet.prefixlen and subnet[0] in other for other in self.subnets):
                continue
            names = {0: "network", -1: "broadcast"} if subnet.version == 4 else {0: "Subnet-Router anycast"}
            for position, name in names.items():
                yield Reservation(ip_network(subnet[position]), f"the {name} address of {subnet}")


def fixed_reservations(cluster_cidrs: Iterable[str]) -> Iterator[Reservation]:
    """Yield the reservations that apply in every LAN, given the CIDRs of pods and Services."""
    for description, cidrs in _SPECIAL.items():
        yield from (Reservation(ip_network(cidr), description) for cidr in cidrs)
    for cidr in filter(None, cluster_cidrs):
        yield Reservation(ip_network(cidr), f"in the cluster's CIDR {cidr}")


def find_reservation(address: str, reservations: Iterable[Reservation]) -> Reservation | None:
    """Return the first reservation that contains an address, or None."""
    parsed = ip_address(address)
    return next((each for each in reservations if parsed in each.network), None)

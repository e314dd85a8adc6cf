"""
Cloud provider `edge`: load balancers on LANs, from pools of addresses.

Load balancers get an address of a pool of the LAN, for which one node answers ARP and NDP; of
each of their IP families one, if the pool has both. Without pools they get the nodes' own addresses, on which every node forwards the port: good enough for a
board and its owner, and like k3s's ServiceLB.

Pools are entries of the ConfigMap kube-system/cloud-config that begin with `pool.`: addresses,
ranges and CIDRs, separated by commas or white space. Entries that begin with `zone.` say which
addresses are in a zone.

    pool.default: 192.168.1.240-192.168.1.250
    pool.public: 203.0.113.0/29, 203.0.113.77, 2001:db8:7::/120
    zone.attic: 192.168.7.0/24
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from itertools import chain
from urllib.parse import parse_qs, urlsplit

from edgekube.api.edge.labels import BOARD_MODEL
from edgekube.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudNode,
    CloudProvider,
    InstanceMetadata,
    LoadBalancer,
    LoadBalancerStatus,
    Port,
)

POOL = "pool."
ZONE = "zone."
POOL_ANNOTATION = "edgekube.io/address-pool"
"""Of a Service: the pool to take an address of."""
SHARING_ANNOTATION = "edgekube.io/address-sharing-key"
"""Services with the same key may share an address as long as their ports differ."""
DEFAULT_POOL = "default"
MAX_RANGE = 1 << 16
"""IPv4 addresses of one range; ranges of IPv6 are never walked to their end."""
Address = IPv4Address | IPv6Address


def open_cloud(url: str) -> CloudProvider:
    """Open the provider for `edge://` or `edge://?published-address=IP`."""
    return EdgeCloud(published_address=parse_qs(urlsplit(url).query).get("published-address", [""])[0])


@dataclass(frozen=True, slots=True)
class AddressRange:
    """Addresses from `first` to `last`."""

    first: Address
    last: Address

    @property
    def family(self) -> str:
        """`IPv4` or `IPv6`."""
        return f"IPv{self.first.version}"

    def __contains__(self, address: Address) -> bool:
        return address.version == self.first.version and int(self.first) <= int(address) <= int(self.last)

    def __iter__(self) -> Iterator[str]:
        make = type(self.first)
        return (str(make(number)) for number in range(int(self.first), int(self.last) + 1))


@dataclass(frozen=True, slots=True)
class AddressPools:
    """Pools and zones by name."""

    pools: Mapping[str, tuple[AddressRange, ...]] = field(default_factory=dict)
    zones: Mapping[str, tuple[AddressRange, ...]] = field(default_factory=dict)


def parse_config(data: Mapping[str, str]) -> AddressPools:
    """Read a ConfigMap's entries; raises BadCloudConfig."""
    pools: dict[str, tuple[AddressRange, ...]] = {}
    zones: dict[str, tuple[AddressRange, ...]] = {}
    for name, text in sorted(data.items()):
        for prefix, into in ((POOL, pools), (ZONE, zones)):
            if name.startswith(prefix):
                into[name.removeprefix(prefix)] = _ranges(name, text)
                break
        else:
            raise BadCloudConfig(f"{name}: must begin with {POOL} or {ZONE}")
    return AddressPools(pools, zones)


def _ranges(name: str, text: str) -> tuple[AddressRange, ...]:
    found = []
    for word in text.replace(",", " ").split():
        try:
            found.append(_range(word))
        except ValueError as error:
            raise BadCloudConfig(f"{name}: {error}") from error
        size = int(found[-1].last) - int(found[-1].first)
        if size < 0 or (size >= MAX_RANGE and found[-1].family == "IPv4"):
            raise BadCloudConfig(f"{name}: {word} holds no or too many addresses")
    if not found:
        raise BadCloudConfig(f"{name}: no addresses")
    return tuple(found)


def _range(word: str) -> AddressRange:
    first, dash, last = word.partition("-")
    if dash:
        found = AddressRange(ip_address(first), ip_address(last))
        if found.first.version != found.last.version:
            raise ValueError(f"{word}: an IPv4 and an IPv6 address")
        return found
    network = ip_network(word)
    # The first address of an IPv6 subnet is every router's (RFC 4291, 2.6.1).
    anycast = network.version == 6 and network.num_addresses > 2
    return AddressRange(network[int(anycast)], network[-1])


@dataclass(frozen=True, slots=True)
class AddressAssignment:
    """Addresses and ports assigned to one load balancer."""

    name: str
    addresses: tuple[str, ...]
    ports: frozenset[Port]
    sharing_key: str = ""
    """Its sharing key."""


AddressAssignments = Mapping[str, AddressAssignment]


def assign_addresses(
    balancer: LoadBalancer, nodes: Sequence[CloudNode], config: AddressPools, holdings: AddressAssignments
) -> LoadBalancerStatus:
    """Choose addresses: the current ones if still allowed, else the first that are free. Raises AddressUnavailable."""
    others = [holding for uid, holding in holdings.items() if uid != balancer.uid]
    if not config.pools:
        return LoadBalancerStatus(_of_nodes(balancer, nodes, others))
    pool = balancer.annotations.get(POOL_ANNOTATION) or (
        DEFAULT_POOL if DEFAULT_POOL in config.pools else min(config.pools)
    )
    ranges = config.pools.get(pool)
    if ranges is None:
        raise AddressUnavailable(f"there is no address pool {pool!r}")
    if balancer.requested_ip:
        ranges = tuple(_narrowed(balancer, ranges, pool))
    found = []
    for family in balancer.ip_families:
        mine = [part for part in ranges if part.family == family]
        found += [_first_free(balancer, mine, holdings, pool)] if mine else []
    if not found:
        raise AddressUnavailable(f"address pool {pool!r} has no {' or '.join(balancer.ip_families)} address")
    return LoadBalancerStatus(tuple(found), announced=True)


def _first_free(
    balancer: LoadBalancer, ranges: Sequence[AddressRange], holdings: AddressAssignments, pool: str
) -> str:
    """Return the address it has, if it is of these ranges, or the first that is free. Raises AddressUnavailable."""
    others = [holding for uid, holding in holdings.items() if uid != balancer.uid]
    had = holdings[balancer.uid].addresses if balancer.uid in holdings else ()
    candidates = [address for address in had if any(ip_address(address) in part for part in ranges)]
    key = balancer.annotations.get(SHARING_ANNOTATION, "")
    for address in chain(candidates, *ranges):
        # What it has stays: a node that claims the address may lie.
        if address in balancer.machine_ips and address not in candidates:
            if address == balancer.requested_ip:
                raise AddressUnavailable(f"{address} is the address of a node or server of the cluster")
            continue
        there = [holding for holding in others if address in holding.addresses]
        if all(
            key and holding.sharing_key == key and not holding.ports & balancer.ports for holding in there
        ):
            return address
        if address == balancer.requested_ip:
            raise AddressUnavailable(f"{balancer.requested_ip} is taken by {there[0].name}")
    raise AddressUnavailable(f"address pool {pool!r} has no address left")


def _narrowed(balancer: LoadBalancer, ranges: Sequence[AddressRange], pool: str) -> Iterator[AddressRange]:
    """Leave of the wanted address's family that address only."""
    wanted = balancer.requested_ip
    try:
        address = ip_address(wanted)
    except ValueError as error:
        raise AddressUnavailable(f"{wanted} is not an IP address") from error
    if not any(address in part for part in ranges):
        raise AddressUnavailable(f"{wanted} is not in address pool {pool!r}")
    if f"IPv{address.version}" not in balancer.ip_families:
        raise AddressUnavailable(f"{wanted} is not {' or '.join(balancer.ip_families)}")
    yield AddressRange(address, address)
    yield from (part for part in ranges if part.first.version != address.version)


def _of_nodes(
    balancer: LoadBalancer, nodes: Sequence[CloudNode], others: Sequence[AddressAssignment]
) -> tuple[str, ...]:
    """Return one address of each family of each node; of two balancers that want a port the first keeps it."""
    found: dict[str, None] = {}
    for family in balancer.ip_families:
        version = int(family[-1])
        first = {_first(node, version) for node in nodes}
        found |= dict.fromkeys(map(str, sorted(address for address in first if address is not None)))
    addresses = tuple(found)
    for node in nodes:
        for protocol, number in sorted(node.reserved_ports & balancer.ports):
            raise AddressUnavailable(
                f"port {number}/{protocol} is needed by node {node.name} itself, and there is no address pool: add one "
                "to ConfigMap kube-system/cloud-config, or choose another port"
            )
    if balancer.requested_ip:
        addresses = tuple(address for address in addresses if address == balancer.requested_ip)
        if not addresses:
            raise AddressUnavailable(
                f"{balancer.requested_ip} is no node's address, and there is no address pool"
            )
    for holding in others:
        if (both := holding.ports & balancer.ports) and set(addresses) & set(holding.addresses):
            protocol, number = min(both)
            raise AddressUnavailable(
                f"port {number}/{protocol} of the nodes is taken by {holding.name}, and there is no address pool"
            )
    return addresses


def _first(node: CloudNode, version: int) -> Address | None:
    every = (ip_address(text) for text in node.addresses)
    return next((address for address in every if address.version == version), None)


class EdgeCloud:
    """
    The provider. Assignments are kept in memory, and `adopt` restores them after a restart.

    Args:
        published_address: The IP address of a proxy that forwards ports to the nodes, such as the host of a
            sandbox. It becomes the external address of each node, and of load balancers if there is no pool.
    """

    name = "edge"
    volumes = None

    def __init__(self, *, published_address: str = "") -> None:
        self._published_address = published_address
        self._config = AddressPools()
        self._holdings: dict[str, AddressAssignment] = {}

    @property
    def instances(self) -> "EdgeCloud":
        """Itself."""
        return self

    @property
    def load_balancers(self) -> "EdgeCloud":
        """Itself."""
        return self

    def configure(self, data: Mapping[str, str]) -> None:
        """Take pools and zones; balancers keep their addresses until they are ensured again."""
        self._config = parse_config(data)

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return a board's zone and model. A board never ends by itself: it is off, lost or broken, nobody knows."""
        metadata = InstanceMetadata(type=node.labels.get(BOARD_MODEL, ""))
        if self._published_address:
            metadata = replace(
                metadata, provider_id=f"edge://{node.name}", external_addresses=(self._published_address,)
            )
        for name, ranges in self._config.zones.items():
            if any(ip_address(a) in part for a in node.addresses for part in ranges):
                return replace(metadata, zone=name)
        return metadata

    def adopt(self, known: Iterable[LoadBalancer]) -> None:
        """Take what the Services' statuses say; of two with one address the first has it."""
        for balancer in known:
            if not balancer.current_ips:
                continue
            key = balancer.annotations.get(SHARING_ANNOTATION, "")
            mine = AddressAssignment(balancer.name, balancer.current_ips, balancer.ports, key)
            clashes = (
                other
                for other in self._holdings.values()
                if set(other.addresses) & set(mine.addresses)
                and (other.ports & mine.ports or (self._config.pools and other.sharing_key != key))
            )
            if next(clashes, None) is None:
                self._holdings[balancer.uid] = mine

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Give addresses, or say why not; one that can have none keeps none."""
        is_proxied = bool(self._published_address) and not self._config.pools
        if is_proxied:
            family = f"IPv{ip_address(self._published_address).version}"
            balancer = replace(balancer, ip_families=(family,))
            nodes = [replace(node, addresses=(self._published_address,)) for node in nodes]
        try:
            assigned = assign_addresses(balancer, nodes, self._config, self._holdings)
        except AddressUnavailable:
            self._holdings.pop(balancer.uid, None)
            raise
        key = balancer.annotations.get(SHARING_ANNOTATION, "")
        self._holdings[balancer.uid] = AddressAssignment(
            balancer.name, assigned.addresses, balancer.ports, key
        )
        return replace(assigned, proxied=is_proxied)

    async def delete(self, uid: str) -> None:
        """Release a load balancer's addresses."""
        self._holdings.pop(uid, None)

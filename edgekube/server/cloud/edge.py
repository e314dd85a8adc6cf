"""The `edge` cloud provider, which assigns load balancer addresses on a LAN.

A load balancer gets an address from a pool, and one node answers ARP and NDP requests for it. A dual-stack
Service gets one address of each IP family if the pool has both. Without pools, load balancers use the nodes'
own addresses and every node forwards the port. This works like k3s's ServiceLB and is sufficient for small
clusters.

Pools are the entries of the ConfigMap kube-system/cloud-config that begin with `pool.`. They list addresses,
ranges and CIDRs, separated by commas or whitespace. Entries that begin with `zone.` list the addresses that
belong to a zone.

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
from edgekube.lib.net.reserved_addresses import Reservation, find_reservation
from edgekube.server.cloud.address_request import read_request
from edgekube.server.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudNode,
    CloudProvider,
    InstanceMetadata,
    LoadBalancer,
    LoadBalancerStatus,
    Port,
)

POOL_PREFIX = "pool."
ZONE_PREFIX = "zone."
DEFAULT_POOL = "default"
MAX_RANGE = 1 << 16
"""The maximum number of addresses in an IPv4 range.

IPv6 ranges have no limit, because they are never fully scanned.
"""
Address = IPv4Address | IPv6Address


def open_cloud(url: str) -> CloudProvider:
    """Open the provider for `edge://` or `edge://?published-address=IP`."""
    return EdgeCloud(published_address=parse_qs(urlsplit(url).query).get("published-address", [""])[0])


@dataclass(frozen=True, slots=True)
class AddressRange:
    """An inclusive range of IP addresses."""

    first: Address
    last: Address

    @property
    def family(self) -> str:
        """The IP family, either `IPv4` or `IPv6`."""
        return f"IPv{self.first.version}"

    def __contains__(self, address: Address) -> bool:
        return address.version == self.first.version and int(self.first) <= int(address) <= int(self.last)

    def unreserved(self, reservations: Sequence[Reservation]) -> Iterator[str]:
        """Yield the addresses that are not reserved. A reserved IPv6 CIDR is too large to scan."""
        number = int(self.first)
        while number <= int(self.last):
            address = str(type(self.first)(number))
            if reservation := find_reservation(address, reservations):
                number = int(reservation.network[-1])
            else:
                yield address
            number += 1


@dataclass(frozen=True, slots=True)
class AddressPools:
    """The IP address ranges of each load balancer pool and each topology zone, by name."""

    pools: Mapping[str, tuple[AddressRange, ...]] = field(default_factory=dict)
    zones: Mapping[str, tuple[AddressRange, ...]] = field(default_factory=dict)


def parse_config(data: Mapping[str, str]) -> AddressPools:
    """Parse the address pools and zones in the data of the ConfigMap kube-system/cloud-config.

    Raises:
        BadCloudConfig: An entry is invalid.
    """
    pools: dict[str, tuple[AddressRange, ...]] = {}
    zones: dict[str, tuple[AddressRange, ...]] = {}
    for name, text in sorted(data.items()):
        for prefix, into in ((POOL_PREFIX, pools), (ZONE_PREFIX, zones)):
            if name.startswith(prefix):
                into[name.removeprefix(prefix)] = _ranges(name, text)
                break
        else:
            raise BadCloudConfig(f"the key {name} must begin with {POOL_PREFIX} or {ZONE_PREFIX}")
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
            raise BadCloudConfig(f"{name}: the range {word} is empty or has too many addresses")
    if not found:
        raise BadCloudConfig(f"{name}: no addresses are listed. Add at least one address or range")
    return tuple(found)


def _range(word: str) -> AddressRange:
    first, dash, last = word.partition("-")
    if dash:
        found = AddressRange(ip_address(first), ip_address(last))
        if found.first.version != found.last.version:
            raise ValueError(f"{word}: a range cannot mix IPv4 and IPv6 addresses")
        return found
    network = ip_network(word)
    # The first address of an IPv6 subnet is the Subnet-Router anycast address (RFC 4291, section 2.6.1).
    anycast = network.version == 6 and network.num_addresses > 2
    return AddressRange(network[int(anycast)], network[-1])


@dataclass(frozen=True, slots=True)
class AddressAssignment:
    """The IP addresses and ports that are assigned to one load balancer."""

    name: str
    addresses: tuple[str, ...]
    ports: frozenset[Port]
    sharing_key: str = ""
    """The key under which the Service shares its addresses, or "" if it does not share them."""
    follows_nodes: bool = False
    """Whether the ports are also held at the addresses of nodes that are not ready or have no endpoint."""


AddressAssignments = Mapping[str, AddressAssignment]


def assign_addresses(
    balancer: LoadBalancer, nodes: Sequence[CloudNode], config: AddressPools, assignments: AddressAssignments
) -> LoadBalancerStatus:
    """Select the addresses of a load balancer.

    It keeps its current addresses if they are still allowed. Otherwise, it gets the first free ones.

    Args:
        balancer: The load balancer.
        nodes: The nodes whose addresses are used if there is no pool.
        config: The configured pools.
        assignments: The current assignments of all load balancers, by Service UID.

    Raises:
        AddressUnavailable: No suitable address is free.
    """
    request = read_request(balancer)
    if not (config.pools or request.pool):
        others = [assignment for uid, assignment in assignments.items() if uid != balancer.uid]
        held = assignments.get(balancer.uid)
        is_new = held is None or not balancer.ports <= held.ports
        addresses = _node_addresses(balancer, nodes, others, requested=request.addresses, is_new=is_new)
        return LoadBalancerStatus(addresses, ignored=request.ignored)
    requested = list(map(_parse_requested, request.addresses))
    pool = request.pool or _default_pool(config, requested)
    ranges = config.pools.get(pool)
    if ranges is None:
        raise AddressUnavailable(
            f"there is no address pool {pool[:253]!r} in ConfigMap kube-system/cloud-config"
        )
    ranges = tuple(_restrict_to_requested(balancer, ranges, requested=requested, pool=pool))
    found = []
    for family in balancer.ip_families:
        family_ranges = [part for part in ranges if part.family == family]
        found += [_first_free(balancer, family_ranges, assignments, pool)] if family_ranges else []
    if not found:
        raise AddressUnavailable(f"address pool {pool!r} has no {' or '.join(balancer.ip_families)} address")
    return LoadBalancerStatus(tuple(found), pool=pool, ignored=request.ignored)


def _parse_requested(text: str) -> Address:
    try:
        address = ip_address(text)
    except ValueError as error:
        raise AddressUnavailable(f"the requested load balancer IP {text} is not an IP address") from error
    if address.is_unspecified:
        raise AddressUnavailable(
            f"the requested load balancer IP {text} selects DHCP in kube-vip, which is not supported. "
            "Request an address of a pool"
        )
    return address


def _default_pool(config: AddressPools, requested: Sequence[Address]) -> str:
    """Return the pool of a Service that names none, which is the first with the most requested addresses."""

    def rank(name: str) -> tuple[int, bool, str]:
        missing = sum(not any(address in part for part in config.pools[name]) for address in requested)
        return missing, name != DEFAULT_POOL, name

    return min(config.pools, key=rank)


def _first_free(
    balancer: LoadBalancer, ranges: Sequence[AddressRange], assignments: AddressAssignments, pool: str
) -> str:
    """Choose a load balancer's IP address from `ranges`.

    Return its current address if that is in one of the ranges, and otherwise the first free address.
    """
    others = [assignment for uid, assignment in assignments.items() if uid != balancer.uid]
    current = assignments[balancer.uid].addresses if balancer.uid in assignments else ()
    certain = [each for each in balancer.reservations if not each.is_disputed]
    candidates = [
        address
        for address in current
        if any(ip_address(address) in part for part in ranges) and not find_reservation(address, certain)
    ]
    request = read_request(balancer)
    key = request.sharing_key
    for address in chain(candidates, *(part.unreserved(balancer.reservations) for part in ranges)):
        # Keep a current address even if a node claims it, because the node may report a false address.
        if address in balancer.machine_ips and address not in candidates:
            if address in request.addresses:
                raise AddressUnavailable(
                    f"the requested load balancer IP {address} is the address of a node or server of "
                    "the cluster. Request another IP"
                )
            continue
        holders = [assignment for assignment in others if address in assignment.addresses]
        if all(
            key and assignment.sharing_key == key and not assignment.ports & balancer.ports
            for assignment in holders
        ):
            return address
        if address in request.addresses:
            raise AddressUnavailable(
                f"the requested load balancer IP {address} is taken by {holders[0].name}"
            )
    reason = ""
    for address in (str(end) for part in ranges for end in (part.first, part.last)):
        if reservation := find_reservation(address, balancer.reservations):
            if address in request.addresses:
                raise AddressUnavailable(
                    f"the requested load balancer IP {address} is {reservation.description}. "
                    "Request another IP"
                )
            reason = f" ({address} is {reservation.description})"
    raise AddressUnavailable(
        f"address pool {pool!r} has no address left{reason}. Add addresses to it in ConfigMap "
        "kube-system/cloud-config"
    )


def _restrict_to_requested(
    balancer: LoadBalancer, ranges: Sequence[AddressRange], *, requested: Sequence[Address], pool: str
) -> Iterator[AddressRange]:
    """Yield the address ranges to allocate from.

    For the IP family of a requested address, the only range is the address itself. The ranges of the other IP
    family are yielded unchanged.
    """
    versions = [address.version for address in requested]
    for address in requested:
        if not any(address in part for part in ranges):
            raise AddressUnavailable(
                f"the requested load balancer IP {address} is not in address pool {pool!r}"
            )
        if f"IPv{address.version}" not in balancer.ip_families:
            raise AddressUnavailable(
                f"the requested IP {address} is not an {' or '.join(balancer.ip_families)} address"
            )
        if versions.count(address.version) > 1:
            raise AddressUnavailable(
                f"the requested load balancer IPs include more than one IPv{address.version} address"
            )
        yield AddressRange(address, address)
    yield from (part for part in ranges if part.first.version not in versions)


def _node_addresses(
    balancer: LoadBalancer,
    nodes: Sequence[CloudNode],
    others: Sequence[AddressAssignment],
    *,
    requested: Sequence[str],
    is_new: bool,
) -> tuple[str, ...]:
    """Return the nodes' own IP addresses, for a load balancer that has no address pool.

    Each node contributes one address per IP family. If two load balancers need the same port, the one that
    was assigned first keeps it. `is_new` is true if the load balancer does not hold all of its ports yet.
    """
    found: dict[str, None] = {}
    for family in balancer.ip_families:
        version = int(family[-1])
        first = {_first(node, version) for node in nodes}
        found |= dict.fromkeys(map(str, sorted(address for address in first if address is not None)))
    addresses = tuple(found)
    for node in nodes:
        for protocol, number in sorted(node.reserved_ports & balancer.ports):
            raise AddressUnavailable(
                f"port {number}/{protocol} is needed by node {node.name} itself, and there is no "
                "address pool: add one to ConfigMap kube-system/cloud-config, or choose another "
                "port"
            )
    for address in requested:
        if address not in addresses:
            raise AddressUnavailable(
                f"the requested IP {address} is not the address of a node, and no address pool is configured"
            )
    addresses = tuple(dict.fromkeys(requested)) or addresses
    for assignment in others:
        is_foreign = assignment.name.partition("/")[0] != balancer.name.partition("/")[0]
        overlaps = (is_new and is_foreign and (assignment.follows_nodes or not requested)) or set(
            addresses
        ) & set(assignment.addresses)
        if overlaps and (both := assignment.ports & balancer.ports):
            protocol, number = min(both)
            raise AddressUnavailable(
                f"port {number}/{protocol} of the nodes is taken by {assignment.name}, and there "
                "is no address pool: add one to ConfigMap kube-system/cloud-config, or choose "
                "another port"
            )
    return addresses


def _first(node: CloudNode, version: int) -> Address | None:
    addresses = (ip_address(text) for text in node.addresses)
    return next((address for address in addresses if address.version == version), None)


class EdgeCloud:
    """The `edge` cloud provider, which assigns load balancer addresses on a LAN.

    The assignments are kept in memory. After a restart, the `adopt` method restores them from the Services.

    Args:
        published_address: The IP address of a proxy that forwards ports to the nodes. For a cluster that runs
            in network namespaces, this is the host's address. It becomes the external address of each node.
            Load balancers also use it if there is no address pool.
    """

    name = "edge"
    volumes = None

    def __init__(self, *, published_address: str = "") -> None:
        self._published_address = published_address
        self._config = AddressPools()
        self._assignments: dict[str, AddressAssignment] = {}

    @property
    def instances(self) -> "EdgeCloud":
        """This `edge` cloud provider itself, which also implements InstanceProvider."""
        return self

    @property
    def load_balancers(self) -> "EdgeCloud":
        """This `edge` cloud provider itself, which also implements LoadBalancerProvider."""
        return self

    def configure(self, data: Mapping[str, str]) -> None:
        """Apply new address pools and zones from the ConfigMap kube-system/cloud-config.

        Each load balancer keeps its addresses until the `ensure` method next updates it.
        """
        self._config = parse_config(data)

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return the zone and the board model of a node.

        This never returns None, which would mean that the machine no longer exists. The provider cannot know
        whether an offline board is gone permanently.
        """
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
        """Restore load balancer address assignments from the statuses of Services.

        If two Services conflict, the one that comes first in `known` keeps its addresses.
        """
        for balancer in known:
            if not balancer.current_ips:
                continue
            key = read_request(balancer).sharing_key
            restored = AddressAssignment(
                balancer.name, balancer.current_ips, balancer.ports, key, self._follows_nodes(balancer)
            )
            clashes = (
                other
                for other in self._assignments.values()
                if set(other.addresses) & set(restored.addresses)
                and (other.ports & restored.ports or (self._config.pools and other.sharing_key != key))
            )
            if next(clashes, None) is None:
                self._assignments[balancer.uid] = restored

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Assign addresses to a load balancer.

        Raises:
            AddressUnavailable: No suitable address is free. The load balancer also loses its previous
                addresses.
        """
        is_proxied = bool(self._published_address) and not self._config.pools
        if is_proxied:
            family = f"IPv{ip_address(self._published_address).version}"
            balancer = replace(balancer, ip_families=(family,))
            nodes = [replace(node, addresses=(self._published_address,)) for node in nodes]
        try:
            assigned = assign_addresses(balancer, nodes, self._config, self._assignments)
        except AddressUnavailable:
            held = self._assignments.pop(balancer.uid, None)
            # The requested node may only be restarting, so no other Service may take the port there.
            requested = read_request(balancer).addresses
            is_unchanged = held and requested and (held.addresses, held.ports) == (requested, balancer.ports)
            if held and is_unchanged and not self._config.pools:
                self._assignments[balancer.uid] = held
            raise
        key = read_request(balancer).sharing_key
        self._assignments[balancer.uid] = AddressAssignment(
            balancer.name, assigned.addresses, balancer.ports, key, self._follows_nodes(balancer)
        )
        return replace(assigned, proxied=is_proxied)

    def _follows_nodes(self, balancer: LoadBalancer) -> bool:
        return not (self._config.pools or read_request(balancer).addresses)

    async def delete(self, uid: str) -> None:
        """Release a load balancer's addresses."""
        self._assignments.pop(uid, None)

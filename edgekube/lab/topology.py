"""Topology of a lab: machines, links and addresses, derived from its options."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from edgekube.lib.errors import EdgekubeError

NETWORKS = tuple(f"10.{50 + number}.0" for number in range(4))
"""The LANs' first three octets."""
NETWORKS6 = tuple(f"fd00:50:{number}" for number in range(4))
"""The same of IPv6: the first three groups."""
SITE_NETWORK = "192.168.1"
SITE_NETWORK6 = "fd00:168:1"
"""Of every site behind NAT."""
FIRST_NAT = 201
MOST_SITES = 8
ROUTER_HOST = 1
FIRST_NODE = 10
CLIENT_HOST = 250
FIRST_MASTER = 2
VIRTUAL_HOST = 9
MOST_NODES = 100
MOST_MASTERS = 5
NODE_INTERFACE = "eth0"


class LabError(EdgekubeError):
    """The lab cannot do that; `str()` says why."""


class Role(StrEnum):
    """What a machine of the lab is for."""

    SWITCH = "switch"
    """All LANs' bridges; a machine without addresses."""
    ROUTER = "router"
    NAT = "nat"
    """The router of a site: it lets connections out to the masters' LAN, and none in."""
    MASTER = "master"
    NODE = "node"
    CLIENT = "client"
    """A machine on the LAN that has nothing to do with the cluster and knows no way to pods or Services."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LabOptions:
    """A lab's size and place."""

    directory: Path
    name: str = "lab"
    nodes: int = 3
    masters: int = 1
    """More than one share etcd, the virtual IP, and `port`."""
    cells: bool = False
    lans: int = 1
    sites: int = 0
    """Further LANs, each behind NAT and all with the same addresses; the nodes are there."""
    port: int = 16443
    """Of the API on the host's 127.0.0.1."""
    network: str = "auto"
    """The way to other nodes' pods: `auto`, `routes` or `vxlan`."""
    families: str = "IPv4"
    """Of machines', pods' and Services' addresses: IPv4, IPv6 or both, those they are known by first."""
    server_flags: tuple[str, ...] = ()
    agent_flags: tuple[str, ...] = ()
    """Further flags of `edgekube server` and `edgekube agent`."""
    images: tuple[Path, ...] = ()
    """Image archives every node has on its disk."""
    online: bool = False
    """Whether servers and nodes can reach everything that the host can reach."""
    publish_address: str = ""
    """The host's IP address on which the lab's ports are published. If it is empty, none are published."""


@dataclass(frozen=True, slots=True)
class LinkPair:
    """A veth pair (veth(4)) from a machine's `interface` to the switch's `port`, in LAN number `lan` from 0."""

    interface: str
    port: str
    lan: int
    host: int
    """The machine's number on the LAN, of which its addresses are made."""
    families: tuple[str, ...] = ("IPv4",)
    is_behind_nat: bool = False

    @property
    def address(self) -> str:
        """Its IPv4 address, "" in a lab without."""
        return (
            f"{SITE_NETWORK if self.is_behind_nat else NETWORKS[self.lan]}.{self.host}"
            if "IPv4" in self.families
            else ""
        )

    @property
    def address6(self) -> str:
        """Its IPv6 address, likewise."""
        return (
            f"{SITE_NETWORK6 if self.is_behind_nat else NETWORKS6[self.lan]}::{self.host}"
            if "IPv6" in self.families
            else ""
        )

    @property
    def mac(self) -> str:
        """The interface's address, the same after every power cut: a locally administered one (IEEE 802)."""
        return f"02:00:0a:{50 + self.lan:02x}:00:{self.host:02x}"


@dataclass(frozen=True, slots=True)
class LabMachine:
    """A machine and its links; `routes` are pairs of a network and the router's address."""

    name: str
    role: Role
    cables: tuple[LinkPair, ...] = ()
    routes: tuple[tuple[str, str], ...] = ()

    @property
    def address(self) -> str:
        """What it is known by on its first LAN; "" for the switch."""
        if not self.cables:
            return ""
        cable = self.cables[0]
        own = {"IPv4": cable.address, "IPv6": cable.address6}
        return own[cable.families[0]]


def bridge(lan: int) -> str:
    """Return the name of a LAN's bridge in the switch."""
    return f"lan{lan + 1}"


def lab_machines(options: LabOptions) -> dict[str, LabMachine]:
    """Return the lab's machines by name; nodes take turns on the LANs. Raises LabError."""
    if not 1 <= options.nodes <= MOST_NODES:
        raise LabError(f"a lab has 1 to {MOST_NODES} nodes, not {options.nodes}")
    if not 1 <= options.lans <= len(NETWORKS):
        raise LabError(f"a lab has 1 to {len(NETWORKS)} LANs, not {options.lans}")
    if not 1 <= options.masters <= MOST_MASTERS:
        raise LabError(f"a lab has 1 to {MOST_MASTERS} masters, not {options.masters}")
    if not 0 <= options.sites <= MOST_SITES:
        raise LabError(f"a lab has 0 to {MOST_SITES} sites, not {options.sites}")
    lans = range(options.lans)
    made = [LabMachine("switch", Role.SWITCH)]
    if options.lans > 1:
        ports = (_cable(f"eth{lan}", f"p-router{lan + 1}", lan, ROUTER_HOST, options) for lan in lans)
        made.append(LabMachine("router", Role.ROUTER, tuple(ports)))
    made.extend(
        _host(f"master{number + 1}" if number else "master", Role.MASTER, 0, FIRST_MASTER + number, options)
        for number in range(options.masters)
    )
    made.extend(_nat(site, options) for site in range(options.sites))
    made.extend(_node(number, options) for number in range(options.nodes))
    made.extend(
        _host(f"client{lan + 1}", Role.CLIENT, lan, CLIENT_HOST, options)
        for lan in range(options.lans + options.sites)
    )
    return {place.name: place for place in made}


def virtual_ip(options: LabOptions) -> str:
    """Return the address that moves between several masters."""
    return _host("", Role.MASTER, 0, VIRTUAL_HOST, options).address


def _nat(site: int, options: LabOptions) -> LabMachine:
    name = f"nat{site + 1}"
    outside = _cable("wan", f"p-{name}-wan", 0, FIRST_NAT + site, options)
    return LabMachine(
        name, Role.NAT, (outside, _cable("lan", f"p-{name}", options.lans + site, ROUTER_HOST, options))
    )


def _node(number: int, options: LabOptions) -> LabMachine:
    lan = number % options.lans
    host = number
    if options.sites:
        lan = options.lans + number % options.sites
        host = number // options.sites
    return _host(f"node{number + 1}", Role.NODE, lan, FIRST_NODE + host, options)


def _host(name: str, role: Role, lan: int, host: int, options: LabOptions) -> LabMachine:
    if lan >= options.lans:
        router = _cable("", "", lan, ROUTER_HOST, options)
        # In an online lab, the default route leads to the host, so only the servers' LAN is behind the router.
        destinations = (
            (f"{NETWORKS[0]}.0/24", f"{NETWORKS6[0]}::/64") if options.online else ("default", "default")
        )
        pairs = zip(destinations, (router.address, router.address6), strict=True)
        via_nat = tuple((destination, address) for destination, address in pairs if address)
        return LabMachine(name, role, (_cable(NODE_INTERFACE, f"p-{name}", lan, host, options),), via_nat)
    others = [other for other in range(options.lans) if other != lan]
    routes = []
    if "IPv4" in options.families:
        routes += [(f"{NETWORKS[other]}.0/24", f"{NETWORKS[lan]}.{ROUTER_HOST}") for other in others]
    if "IPv6" in options.families:
        routes += [(f"{NETWORKS6[other]}::/64", f"{NETWORKS6[lan]}::{ROUTER_HOST}") for other in others]
    return LabMachine(name, role, (_cable(NODE_INTERFACE, f"p-{name}", lan, host, options),), tuple(routes))


def _cable(interface: str, port: str, lan: int, host: int, options: LabOptions) -> LinkPair:
    return LinkPair(
        interface, port, lan, host, tuple(options.families.split(",")), is_behind_nat=lan >= options.lans
    )

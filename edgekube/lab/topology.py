"""Compute a simulated cluster's machines, connections and IP addresses from its options."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from edgekube.lib.errors import EdgekubeError

NETWORKS = tuple(f"10.{50 + number}.0" for number in range(4))
"""The first three octets of each LAN's IPv4 network."""
NETWORKS6 = tuple(f"fd00:50:{number}" for number in range(4))
"""The first three groups of each LAN's IPv6 network."""
SITE_NETWORK = "192.168.1"
"""The first three octets of the IPv4 network that every site behind NAT uses."""
SITE_NETWORK6 = "fd00:168:1"
"""The first three groups of the IPv6 network that every site behind NAT uses."""
FIRST_NAT = 201
MAX_SITES = 8
ROUTER_HOST = 1
FIRST_NODE = 10
CLIENT_HOST = 250
FIRST_SERVER = 2
VIRTUAL_HOST = 9
MAX_NODES = 100
MAX_SERVERS = 5
NODE_INTERFACE = "eth0"
DISK_BYTES = 32 << 30


class LabError(EdgekubeError):
    """An operation on a simulated cluster failed. The message explains why."""


class Role(StrEnum):
    """The role of a machine in a simulated cluster."""

    SWITCH = "switch"
    """The machine that holds the bridge of every LAN. It has no IP addresses."""
    ROUTER = "router"
    NAT = "nat"
    """The NAT router of a site. It allows connections out to the servers' LAN, but none in."""
    SERVER = "server"
    NODE = "node"
    CLIENT = "client"
    """A machine on the LAN that is not part of the cluster and has no routes to pods or Services."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LabOptions:
    """The options of a simulated cluster, such as its directory and its number of machines."""

    directory: Path
    name: str = "lab"
    nodes: int = 3
    servers: int = 1
    """The number of servers. Several servers share an etcd cluster, the virtual IP and `port`."""
    lans: int = 1
    sites: int = 0
    """The number of additional LANs behind NAT, which all use the same addresses.

    If there are any, all nodes are placed on them.
    """
    port: int = 16443
    """The port of the API server on the host's 127.0.0.1."""
    network: str = "auto"
    """The routing mode for pod traffic between nodes: `auto`, `routes` or `vxlan`."""
    families: str = "IPv4"
    """The IP families of machines, pods and Services, separated by a comma.

    The primary family comes first.
    """
    server_flags: tuple[str, ...] = ()
    """Additional flags for `edgekube server`."""
    agent_flags: tuple[str, ...] = ()
    """Additional flags for `edgekube agent`."""
    images: tuple[Path, ...] = ()
    """The image archives that are copied to every node."""
    online: bool = False
    """Whether servers and nodes can reach everything that the host can reach."""
    publish_address: str = ""
    """The host's IP address on which the lab's ports are published. If it is empty, none are published."""
    disk_bytes: int = DISK_BYTES
    """The size of each machine's disk. Only the used part takes space on the host."""


@dataclass(frozen=True, slots=True)
class LinkPair:
    """A veth pair that connects a simulated machine's `interface` to the simulated switch's `port`.

    `lan` is the zero-based number of the LAN. See veth(4).
    """

    interface: str
    port: str
    lan: int
    host: int
    """The machine's host number on the LAN, which is the last part of its addresses."""
    families: tuple[str, ...] = ("IPv4",)
    is_behind_nat: bool = False

    @property
    def address(self) -> str:
        """The interface's IPv4 address, or "" if the simulated cluster does not use IPv4."""
        return (
            f"{SITE_NETWORK if self.is_behind_nat else NETWORKS[self.lan]}.{self.host}"
            if "IPv4" in self.families
            else ""
        )

    @property
    def address6(self) -> str:
        """The interface's IPv6 address, or "" if the simulated cluster does not use IPv6."""
        return (
            f"{SITE_NETWORK6 if self.is_behind_nat else NETWORKS6[self.lan]}::{self.host}"
            if "IPv6" in self.families
            else ""
        )

    @property
    def mac(self) -> str:
        """The interface's locally administered MAC address (IEEE 802), which is stable across restarts."""
        return f"02:00:0a:{50 + self.lan:02x}:00:{self.host:02x}"


@dataclass(frozen=True, slots=True)
class LabMachine:
    """A simulated machine and its network connections.

    Each item of `routes` is a destination network and a gateway address.
    """

    name: str
    role: Role
    cables: tuple[LinkPair, ...] = ()
    routes: tuple[tuple[str, str], ...] = ()

    @property
    def address(self) -> str:
        """The simulated machine's primary IP address on its first LAN, or "" for the simulated switch."""
        if not self.cables:
            return ""
        cable = self.cables[0]
        by_family = {"IPv4": cable.address, "IPv6": cable.address6}
        return by_family[cable.families[0]]


def bridge(lan: int) -> str:
    """Return the name of a LAN's bridge interface in the simulated switch."""
    return f"lan{lan + 1}"


def lab_machines(options: LabOptions) -> dict[str, LabMachine]:
    """Return the machines of a simulated cluster by name.

    Nodes are assigned to the LANs in round-robin order.

    Raises:
        LabError: The number of nodes, LANs, servers or sites (remote networks behind NAT) is out of range.
    """
    for what, count, least, most in (
        ("nodes", options.nodes, 1, MAX_NODES),
        ("LANs", options.lans, 1, len(NETWORKS)),
        ("servers", options.servers, 1, MAX_SERVERS),
        ("remote sites", options.sites, 0, MAX_SITES),
    ):
        if not least <= count <= most:
            raise LabError(f"a lab (simulated cluster) must have {least} to {most} {what}, got {count}")
    lans = range(options.lans)
    machines = [LabMachine("switch", Role.SWITCH)]
    if options.lans > 1:
        ports = (_cable(f"eth{lan}", f"p-router{lan + 1}", lan, ROUTER_HOST, options) for lan in lans)
        machines.append(LabMachine("router", Role.ROUTER, tuple(ports)))
    machines.extend(
        _host(f"server{number + 1}", Role.SERVER, 0, FIRST_SERVER + number, options)
        for number in range(options.servers)
    )
    machines.extend(_nat(site, options) for site in range(options.sites))
    machines.extend(_node(number, options) for number in range(options.nodes))
    machines.extend(
        _host(f"client{lan + 1}", Role.CLIENT, lan, CLIENT_HOST, options)
        for lan in range(options.lans + options.sites)
    )
    return {machine.name: machine for machine in machines}


def virtual_ip(options: LabOptions) -> str:
    """Return the virtual IP address that the servers of a simulated cluster share."""
    return _host("", Role.SERVER, 0, VIRTUAL_HOST, options).address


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
        # In an online lab, the default route leads to the host, so only the servers' LAN is routed through
        # the NAT router.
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

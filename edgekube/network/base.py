"""
The network port: interfaces that Linux and an in-memory adapter implement.

PodNetwork makes pods' network namespaces, PeerRoutes the routes to other nodes' pods, ServiceRules the
packet rules that load-balance connections to Services, HostAddresses watches the node's own addresses.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

from edgekube.lib.errors import EdgekubeError


class NetworkError(EdgekubeError):
    """Root of the port's errors; `str()` is fit for an event."""


class AddressesExhausted(NetworkError):
    """The node's pod CIDR has no free address."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A pod's network namespace (`netns`, a path) and primary IP address."""

    uid: str
    netns: str
    address: str
    interface: str
    """The host's end of the veth pair; "" where there is none."""
    secondary_address: str = ""
    """Its address of the other IP family in a dual-stack cluster."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All its addresses, the primary one first."""
        return tuple(filter(None, (self.address, self.secondary_address)))


@dataclass(frozen=True, slots=True)
class TrafficCounters:
    """Bytes and packets since the interface was made, as the pod sees them."""

    received_bytes: int
    sent_bytes: int
    received_packets: int
    sent_packets: int


class Bandwidth(NamedTuple):
    """Bits per second that a pod may receive (`ingress`) and send (`egress`); 0: no limit."""

    ingress: int = 0
    egress: int = 0


UNLIMITED = Bandwidth()


class PodNetwork(Protocol):
    """Sets up and removes pods' network namespaces. All calls are idempotent and complete a half-made state."""

    async def reserve(self, uid: str) -> Attachment:
        """Return what `attach` will: the address is held and the namespace exists, but nothing may run in it yet."""
        ...

    async def attach(
        self,
        uid: str,
        hostname: str,
        *,
        sysctls: Mapping[str, str],
        bandwidth: Bandwidth = UNLIMITED,
        loopback: bool = False,
    ) -> Attachment:
        """
        Give the pod a namespace, an address of the node's CIDR and a route; returns the same when it has them.

        `loopback`: the node's 127.0.0.0/8 may lead there, for its hostPorts.
        """
        ...

    async def detach(self, uid: str) -> None:
        """Remove the pod's namespace and interfaces, then release its address."""
        ...

    async def list(self) -> Sequence[Attachment]:
        """Return every pod that holds an address, half-made ones too: so nothing is lost that should be detached."""
        ...

    async def traffic(self, uid: str) -> TrafficCounters:
        """Return the pod's counters."""
        ...


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node: its own address and the CIDR of its pods, IPv4 unless the cluster has none."""

    address: str
    pod_cidr: str
    address6: str = ""
    pod_cidr6: str = ""
    """In dual-stack clusters; without `address6` it is reached by a tunnel."""
    probe_key: str = ""
    """Signs its probes for neighbours; "": it takes none, and its address decides how it is reached."""

    @property
    def pod_cidrs(self) -> tuple[str, ...]:
        """Those of all its families."""
        return tuple(filter(None, (self.pod_cidr, self.pod_cidr6)))


class PeerRoutes(Protocol):
    """Routes to the pods of other nodes."""

    async def set_peers(self, peers: Mapping[str, Peer], *, own: str = "") -> None:
        """
        Make `peers` (by node name) the only ones; raises NetworkError for those it could not, after doing the rest.

        `own` is the address those peers know this node by, "" if none is known.
        """
        ...

    async def restore(self) -> None:
        """Restore the packet rules that pods need to leave the node, if another program removed them; cheap if not."""
        ...


class NodeAddress(NamedTuple):
    """An address this node itself has on an interface."""

    interface: str
    address: str
    default: bool = False
    """Whether a default route leaves by that interface."""


class HostAddresses(Protocol):
    """The node's own addresses, and a signal when they change (DHCP, a cable, another network)."""

    async def addresses(self) -> Sequence[NodeAddress]:
        """
        Return the node's addresses without the pod network's.

        IPv4 first, and of a family those of the interface that the best IPv4 default route leaves by.
        """
        ...

    async def changed(self) -> None:
        """Wait until addresses, links or our routes may have changed since the last call; one waiter at a time."""
        ...

    def close(self) -> None:
        """End it."""
        ...


class Transport(Enum):
    """What a service port carries; the value is the IP protocol number."""

    TCP = 6
    UDP = 17
    SCTP = 132


ANY_IPV4 = "0.0.0.0"
ANY_IPV6 = "::"
ANY_ADDRESSES = frozenset({ANY_IPV4, ANY_IPV6})


class Frontend(NamedTuple):
    """An address and port that clients connect to; ANY_IPV4 (ANY_IPV6) stands for all addresses of the node: a node port."""

    address: str
    transport: Transport
    port: int

    @property
    def is_node_port(self) -> bool:
        """Tell whether it is there at all addresses of this node."""
        return self.address in ANY_ADDRESSES


class Backend(NamedTuple):
    """An endpoint that connections are forwarded to; `local`: it is on this node."""

    address: str
    port: int
    local: bool = False


@dataclass(frozen=True, slots=True)
class ForwardingRule:
    """How connections to a frontend are load-balanced: evenly over `backends`, refused if there are none."""

    name: str
    """`namespace/service:port`, shown in rules' comments."""
    backends: tuple[Backend, ...]
    affinity_seconds: int = 0
    """Seconds for which a client address keeps its backend after its last connection; 0: not at all."""
    masquerade: bool = False
    """Replace the client's address by the node's (SNAT), so that replies return through this node."""
    internal_backends: tuple[Backend, ...] = ()
    """For clients in the cluster (pods, this node), where these differ from those for external clients."""
    source_ranges: tuple[str, ...] = ()
    """loadBalancerSourceRanges: packets from other CIDRs are dropped; (): all are allowed."""
    drop_without_backends: bool = False
    """Without backends drop packets instead of refusing them: other nodes have some."""
    random: bool = False
    """Random instead of round-robin."""
    own_address: bool = False
    """Only while the frontend's address is this node's own: connections to another machine's are left alone."""
    loopback: bool = False
    """Of a frontend at ANY_IPV4: it also listens on 127.0.0.0/8, for the node itself."""
    watched: bool = False
    """New connections are reported (`ServiceRules.watch`), whatever becomes of them."""

    @property
    def all_backends(self) -> tuple[Backend, ...]:
        """All backends, whoever the client is."""
        return self.backends + self.internal_backends


class ConntrackUsage(NamedTuple):
    """Entries of the conntrack table and its limit (nf_conntrack_max); a full table drops new connections."""

    entries: int
    limit: int


class ServiceRules(Protocol):
    """Packet rules that load-balance Services. Each call is one atomic transaction."""

    async def replace(self, rules: Mapping[Frontend, ForwardingRule]) -> None:
        """Replace all rules; established connections continue."""
        ...

    async def change(self, put: Mapping[Frontend, ForwardingRule], drop: Collection[Frontend]) -> None:
        """Set some frontends and remove others; costs no more than the change. On NetworkError nothing changed."""
        ...

    async def intact(self) -> bool:
        """Tell cheaply whether what was programmed is still there (another program may flush all rules)."""
        ...

    async def watch(self, connecting: Callable[[Frontend], None]) -> None:
        """Call `connecting` with the destination of connections to `watched` rules; before `replace`. Raises NetworkError."""
        ...

    async def conntrack_usage(self) -> ConntrackUsage:
        """Return how full the conntrack table is."""
        ...

    async def clear(self) -> None:
        """Remove everything."""
        ...

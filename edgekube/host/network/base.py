"""Interfaces for node networking, each with a Linux and an in-memory implementation.

- `PodNetwork` creates the network namespaces of pods.
- `PeerRoutes` maintains the routes to pods on other nodes.
- `ServiceRules` programs the packet rules that load-balance connections to Services.
- `HostAddresses` watches the node's own IP addresses.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

from edgekube.lib.errors import EdgekubeError


class NetworkError(EdgekubeError):
    """The base class of network errors. The message is suitable for a Kubernetes event."""


class AddressesExhausted(NetworkError):
    """The node's pod CIDR has no free address."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A pod's network namespace (`netns`, a path) and primary IP address."""

    uid: str
    netns: str
    address: str
    interface: str
    """The name of the host's end of the veth pair, or "" if there is no such interface."""
    secondary_address: str = ""
    """The pod's address in the other IP family. It is set only in a dual-stack cluster."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All IP addresses of the pod, starting with the primary one."""
        return tuple(filter(None, (self.address, self.secondary_address)))


@dataclass(frozen=True, slots=True)
class TrafficCounters:
    """The bytes and packets that a pod has received and sent since its interface was created."""

    received_bytes: int
    sent_bytes: int
    received_packets: int
    sent_packets: int
    receive_drops: int = 0
    send_drops: int = 0
    receive_errors: int = 0
    send_errors: int = 0


class Bandwidth(NamedTuple):
    """A pod's receive (`ingress`) and send (`egress`) limits in bits per second.

    Zero means no limit.
    """

    ingress: int = 0
    egress: int = 0


UNLIMITED = Bandwidth()


class PodNetwork(Protocol):
    """Creates and removes the network namespaces of pods.

    Every method is idempotent and completes any work that an interrupted call left unfinished.
    """

    async def reserve(self, uid: str) -> Attachment:
        """Allocate the pod's IP address and create its namespace, without connecting it.

        Nothing may run in the namespace until `attach` has finished.

        Returns:
            The same attachment that `attach` will return.
        """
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
        """Give a pod a network namespace, an address from the node's pod CIDR and a route.

        If the pod is already attached, return its existing attachment.

        Args:
            uid: The UID of the pod.
            sysctls: The kernel settings to apply in the pod's namespace, by name.
            bandwidth: The pod's bandwidth limits.
            loopback: Whether connections to 127.0.0.0/8 on the node may be forwarded to the pod's hostPorts.
        """
        ...

    async def detach(self, uid: str) -> None:
        """Remove the pod's namespace and interfaces, then release its address."""
        ...

    async def list(self) -> Sequence[Attachment]:
        """Return the attachment of every pod that holds an IP address.

        Partly attached pods are included, so that the caller can detach them too.
        """
        ...

    async def traffic(self, uid: str) -> TrafficCounters:
        """Return the traffic counters of the pod's network interface."""
        ...


OpenNetwork = Callable[[], Awaitable[PodNetwork]]
"""A function that waits for the node's pod CIDR and returns the pod network, or raises NetworkError."""


class NotifyingPodNetwork:
    """A PodNetwork that calls a function after a pod is attached or detached."""

    def __init__(
        self,
        network: PodNetwork,
        *,
        on_attached: Callable[[], Awaitable[None]],
        on_detached: Callable[[], None],
    ) -> None:
        self._network = network
        self._on_attached = on_attached
        self._on_detached = on_detached

    async def reserve(self, uid: str) -> Attachment:
        """Reserve the pod's address and network namespace."""
        return await self._network.reserve(uid)

    async def attach(
        self,
        uid: str,
        hostname: str,
        *,
        sysctls: Mapping[str, str],
        bandwidth: Bandwidth = UNLIMITED,
        loopback: bool = False,
    ) -> Attachment:
        """Attach the pod as `PodNetwork.attach` does, then wait for `on_attached` and raise its errors."""
        attachment = await self._network.attach(
            uid, hostname, sysctls=sysctls, bandwidth=bandwidth, loopback=loopback
        )
        await self._on_attached()
        return attachment

    async def detach(self, uid: str) -> None:
        """Detach the pod from the network, then call `on_detached`."""
        await self._network.detach(uid)
        self._on_detached()

    async def list(self) -> Sequence[Attachment]:
        """Return the network attachments of all pods that have an IP address."""
        return await self._network.list()

    async def traffic(self, uid: str) -> TrafficCounters:
        """Return the pod's traffic counters."""
        return await self._network.traffic(uid)


@dataclass(frozen=True, slots=True)
class Peer:
    """The IP address and pod CIDR of another node.

    `address` and `pod_cidr` are IPv4, except in an IPv6-only cluster.
    """

    address: str
    pod_cidr: str
    address6: str = ""
    pod_cidr6: str = ""
    """The peer's IPv6 pod CIDR in a dual-stack cluster.

    If `address6` is empty, it is reached through a tunnel.
    """
    probe_key: str = ""
    """The key that signs the probes that test whether the peer is on the same LAN.

    If it is empty, the peer does not accept probes, and its address alone determines the route.
    """

    @property
    def pod_cidrs(self) -> tuple[str, ...]:
        """The pod CIDRs of this other node, one for each IP family."""
        return tuple(filter(None, (self.pod_cidr, self.pod_cidr6)))


class PeerRoutes(Protocol):
    """Maintains the routes to pods on other nodes."""

    async def set_peers(self, peers: Mapping[str, Peer], *, own: str = "") -> None:
        """Add routes to the given peers and remove the routes to all others.

        Args:
            peers: The other nodes, by node name.
            own: The IP address by which the peers know this node, or "" if it is unknown.

        Raises:
            NetworkError: Some peers cannot be reached. The routes to the other peers are still set.
        """
        ...

    async def restore(self) -> None:
        """Restore the packet rules for outgoing pod traffic if another program removed them.

        The call is cheap when the rules are still in place.
        """
        ...


class NodeAddress(NamedTuple):
    """An IP address on one of this node's interfaces."""

    interface: str
    address: str
    default: bool = False
    """Whether a default route uses this interface."""
    may_be_virtual: bool = False
    """Whether this is a static /32 or /128 address on a LAN interface, as keepalived and kube-vip add."""
    is_leased: bool = False
    """Whether the address has a lifetime, as one from DHCP or a router advertisement has."""
    metric: int | None = None
    """The lowest metric of the interface's default routes in this IP family, or None if it has none."""
    subnet: str = ""
    """The CIDR of the address's subnet."""
    has_carrier: bool = True
    """Whether the interface's cable is plugged in, or its Wi-Fi is associated."""


class HostAddresses(Protocol):
    """Lists the node's IP addresses and reports changes, such as a new DHCP lease or network."""

    async def addresses(self) -> Sequence[NodeAddress]:
        """Return the node's IP addresses, excluding those of the pod network.

        IPv4 addresses come first. Within each family, the addresses on the interface of the preferred IPv4
        default route come first.
        """
        ...

    async def changed(self) -> None:
        """Wait until addresses, interfaces or edgekube's routes may have changed.

        Changes since the previous call count too. Only one task may wait at a time.
        """
        ...

    def close(self) -> None:
        """Stop watching for address changes."""
        ...


class Transport(Enum):
    """The transport protocol of a Service port. The value is the IP protocol number."""

    TCP = 6
    UDP = 17
    SCTP = 132


ANY_IPV4 = "0.0.0.0"
ANY_IPV6 = "::"
ANY_ADDRESSES = frozenset({ANY_IPV4, ANY_IPV6})


class Frontend(NamedTuple):
    """An IP address, protocol and port at which clients connect to a Service.

    For a NodePort, the address is ANY_IPV4 or ANY_IPV6, which stands for all addresses of the node.
    """

    address: str
    transport: Transport
    port: int

    @property
    def is_node_port(self) -> bool:
        """Whether this is a NodePort, which accepts connections on all addresses of this node."""
        return self.address in ANY_ADDRESSES


class Backend(NamedTuple):
    """An endpoint that connections are forwarded to. `local` is true if it is on this node."""

    address: str
    port: int
    local: bool = False


@dataclass(frozen=True, slots=True)
class ForwardingRule:
    """Describes how connections to a frontend are load-balanced.

    Connections are spread evenly over `backends`. If there are no backends, connections are refused.
    """

    name: str
    """The Service port as `namespace/service:port`. It appears in the comments of the packet rules."""
    backends: tuple[Backend, ...]
    affinity_seconds: int = 0
    """The time for which a client address keeps its backend after its last connection.

    Zero disables session affinity.
    """
    masquerade: bool = False
    """Whether to replace the client's address with the node's (SNAT), so that replies return through this
    node.
    """
    internal_backends: tuple[Backend, ...] = ()
    """The backends for clients inside the cluster (pods and this node), if they differ from `backends`."""
    source_ranges: tuple[str, ...] = ()
    """The Service's loadBalancerSourceRanges.

    Packets from other CIDRs are dropped. Empty allows all sources.
    """
    drop_without_backends: bool = False
    """Whether to drop packets instead of refusing them if there are no backends, because other nodes have
    some.
    """
    random: bool = False
    """Whether to choose backends at random instead of round-robin."""
    own_address: bool = False
    """Whether the rule applies only while this node has the frontend's address.

    If another machine has the address, connections to it are not changed.
    """
    passes: bool = False
    """Whether connections to an own address stay unchanged, even if a node port has the same number."""
    loopback: bool = False
    """Whether a frontend at ANY_IPV4 also accepts the node's own connections to 127.0.0.0/8."""
    watched: bool = False
    """Whether new connections are reported to `ServiceRules.watch`, even if they are then refused or dropped.
    """

    @property
    def all_backends(self) -> tuple[Backend, ...]:
        """The Service endpoints of this rule, for clients both outside and inside the cluster."""
        return self.backends + self.internal_backends


class ConntrackUsage(NamedTuple):
    """The number of entries in the conntrack table, and its limit (nf_conntrack_max).

    The kernel drops new connections when the table is full.
    """

    entries: int
    limit: int


class ServiceRules(Protocol):
    """Programs the packet rules that load-balance Services. Each call is one atomic transaction."""

    async def replace(self, rules: Mapping[Frontend, ForwardingRule]) -> None:
        """Replace all Service rules without interrupting established connections."""
        ...

    async def change(self, put: Mapping[Frontend, ForwardingRule], drop: Collection[Frontend]) -> None:
        """Add or update the Service rules in `put`, and remove the rules for the frontends in `drop`.

        A frontend is an address and port at which a Service accepts connections. The cost depends only on the
        size of the change.

        Raises:
            NetworkError: The update failed, and no rule was changed.
        """
        ...

    async def intact(self) -> bool:
        """Return whether the packet rules for Services still exist in the kernel.

        Another program may flush all rules at any time. This check is cheap.
        """
        ...

    async def watch(self, connecting: Callable[[Frontend], None]) -> None:
        """Register a callback for new connections to Services whose forwarding rule sets `watched`.

        Call this method before `replace`, which installs the rules. The callback receives the destination of
        each connection.

        Raises:
            NetworkError: Connections cannot be watched.
        """
        ...

    async def conntrack_usage(self) -> ConntrackUsage:
        """Return the number of entries in the conntrack table, and its limit."""
        ...

    async def clear(self) -> None:
        """Remove all Service rules."""
        ...

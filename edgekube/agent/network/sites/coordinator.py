"""Classify other nodes as neighbors or remote nodes, and update routes and Services.

Neighbors are reached directly. Remote nodes are on another network and are reached through a WireGuard
tunnel. See docs/how-to/sites.md.
"""

import asyncio
import random
from bisect import bisect
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_network

from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.network.services.reachability import HOST_ADDRESS, Reachability
from edgekube.agent.network.sites.neighbor_prober import NeighborProber
from edgekube.agent.network.sites.neighbors import INTERVAL_SECONDS, OFFLINE_INTERVAL_SECONDS, NeighborTable
from edgekube.agent.network.sites.tunnel import FAILING, TunnelAccess, TunnelLoop
from edgekube.api.resource import Key
from edgekube.host.network.base import NetworkError, Peer
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import Component, current_problems, supervise

UNREACHABLE = "EndpointUnreachable"
"""The reason of the event. The event belongs to the Node, because a node cannot write to other namespaces."""
OFFLINE = (
    "these endpoints are at another site (a network that this node cannot reach directly), and this "
    "node is not connected to the server"
)
_REVIEW_SECONDS = 2.0
_TRAP_RETRY_SECONDS = 10.0
_MAX_LISTED_NAMES = 3
"""The maximum number of nodes and of Services that an event lists by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteEffects:
    """The callbacks with which `Sites` updates routes, reports warnings and frees stuck connections."""

    resync_routes: Callable[[], None]
    """Reprograms the routes after the set of neighbors has changed."""
    warn: Callable[[str, str], None]
    """Reports a warning, given its reason and message."""
    release: Callable[[Sequence[str]], Awaitable[object]]
    """Releases the unanswered connections to the given CIDRs."""


class Sites:
    """Tracks how this node reaches each other node: directly or through the WireGuard tunnel."""

    def __init__(
        self,
        table: NeighborTable,
        proxy: ServiceProxy,
        *,
        access: TunnelAccess,
        effects: SiteEffects,
        cluster_cidrs: Iterable[str],
    ) -> None:
        self._table = table
        self._proxy = proxy
        self._effects = effects
        self._cidrs = tuple(map(ip_network, cluster_cidrs))
        self._prober = NeighborProber(table, self.publish)
        self.tunnel = TunnelLoop(self, access)
        self.peers: Mapping[str, Peer] = {}
        self.remote_nodes: frozenset[str] = frozenset()
        self.trap_problem = ""
        """The reason why packets cannot trigger the opening of the tunnel, or "" if they can."""
        self._ranges: list[tuple[int, bytes, bytes, str]] | None = None
        self._is_connected = False
        self._has_remote_nodes = asyncio.Event()

    async def run(self) -> None:
        """Probe which nodes are directly reachable, and run the WireGuard tunnel, until canceled.

        This also reports Service endpoints that are unreachable.
        """
        try:
            await supervise(
                Component("neighbors", self._prober.run),
                Component("tunnel", self.tunnel.run),
                Component("trap", self._repair_trap),
                Component("unreachable-endpoints", self._report_unreachable),
            )
        finally:
            self._prober.bind("")

    def set_peers(self, peers: Mapping[str, Peer], own: str, *, routed: Collection[str]) -> None:
        """Replace the list of other nodes whose reachability is tracked.

        Args:
            peers: All other nodes by name.
            own: The IP address of this node.
            routed: The pod CIDRs that already have a route. Their nodes start as directly reachable.

        Raises:
            NetworkError: The UDP port for reachability probes cannot be opened.
        """
        self._table.update(peers, own, routed=routed)
        self.peers = peers
        self.remote_nodes = self._table.remote_nodes
        self._ranges = None
        self._prober.wake()
        self.tunnel.wake()
        self._prober.bind(own if peers else "")

    def neighbors(self) -> Mapping[str, Peer]:
        """Return the other nodes that this node reaches directly, without the WireGuard tunnel."""
        return {name: peer for name, peer in self.peers.items() if name not in self.remote_nodes}

    def set_connected(self, *, is_connected: bool) -> None:
        """Record whether the agent is connected to the server."""
        self._is_connected = is_connected
        self._table.interval = INTERVAL_SECONDS if is_connected else OFFLINE_INTERVAL_SECONDS
        self._probe_soon(self.neighbors())
        if is_connected:
            self.tunnel.state.retry_now()
            if self.tunnel.state.counters:
                self.tunnel.refresh()

    def trapped(self, destination: bytes, packet: bytes) -> None:
        """Handle a packet for a pod to which this node has no route.

        If the pod's node cannot be reached directly, open the WireGuard tunnel to that node.
        """
        node = self._node_of(destination)
        if node in self.remote_nodes and self.tunnel.state.demand(
            node, packet, now=asyncio.get_running_loop().time()
        ):
            self._probe_soon([node])
            self.tunnel.wake()

    def unreachable_nodes(self) -> Collection[str]:
        """Return the nodes whose endpoints are excluded from Services because they are unreachable."""
        return {node for problems in self._proxy.unreachable.values() for node in problems}

    def verify(self, nodes: Iterable[str]) -> None:
        """Check that these nodes are still directly reachable, without the WireGuard tunnel."""
        if neighbors := set(nodes) - self.remote_nodes:
            self._table.verify(neighbors, asyncio.get_running_loop().time())
            self._prober.wake()

    def publish(self) -> None:
        """Notify the route controller and the service proxy of how each other node is reached."""
        if (remote_nodes := self._table.remote_nodes) != self.remote_nodes:
            self.remote_nodes = remote_nodes
            self._effects.resync_routes()
        (self._has_remote_nodes.set if remote_nodes else self._has_remote_nodes.clear)()
        state = self.tunnel.state
        common = self.trap_problem or (self.tunnel.problem if self._is_connected else OFFLINE)
        problems = (
            dict.fromkeys(remote_nodes - state.counters.keys() if common else (), common) | state.problems
        )
        unresponsive = frozenset[str]() if self._is_connected else self._table.unresponsive
        self._proxy.set_reachability(Reachability(remote_nodes, problems, unresponsive, self._cidrs))

    def _probe_soon(self, nodes: Iterable[str]) -> None:
        self._table.probe_soon(nodes)
        self._prober.wake()

    def _node_of(self, address: bytes) -> str:
        if self._ranges is None:
            networks = (
                (ip_network(cidr), name) for name, peer in self.peers.items() for cidr in peer.pod_cidrs
            )
            self._ranges = sorted(
                (each.max_prefixlen // 8, each[0].packed, each[-1].packed, name) for each, name in networks
            )
        index = bisect(self._ranges, (len(address), address), key=lambda item: item[:2])
        size, _first, last, name = self._ranges[index - 1] if index else (0, b"", b"", "")
        return name if size == len(address) and address <= last else ""

    async def _repair_trap(self) -> None:
        """Report `trap_problem` and repeat the setup that has failed, as long as there are remote nodes."""
        problems = current_problems()
        while True:
            if self.trap_problem and self.remote_nodes:
                problems.report(FAILING.because(self.trap_problem))
                self._effects.resync_routes()
            else:
                problems.clear(FAILING.reason)
                await self._has_remote_nodes.wait()
            await asyncio.sleep(_TRAP_RETRY_SECONDS)

    async def _report_unreachable(self) -> None:
        """Record a warning event for Service endpoints that stay unreachable.

        Connection attempts that such an endpoint has not answered are no longer tied to that endpoint. When
        the client retransmits its SYN, the packet therefore goes to another endpoint.
        """
        loop = asyncio.get_running_loop()
        seen: set[tuple[str, Key, str]] = set()
        reported = seen
        probed = 0.0
        while True:
            if not seen:
                await self._has_remote_nodes.wait()
            await asyncio.sleep(_REVIEW_SECONDS)
            found = {
                (problem, service, node)
                for service, nodes in self._proxy.unreachable.items()
                for node, problem in nodes.items()
            }
            for message in describe_unreachable((found & seen) - reported):
                self._effects.warn(UNREACHABLE, message)
            # TunnelFailing describes the other causes.
            messages = describe_unreachable([each for each in found & seen if each[0] == HOST_ADDRESS])
            current_problems().update(
                UNREACHABLE, (Problem(reason=UNREACHABLE, message=each) for each in messages)
            )
            new = {node for _, _, node in found - seen} & self.peers.keys()
            reported = found & seen
            seen = found
            if new:
                # The client's next SYN is then balanced to another endpoint.
                with suppress(NetworkError, OSError):
                    await self._effects.release([cidr for node in new for cidr in self.peers[node].pod_cidrs])
            needed = sorted({*self.unreachable_nodes(), *self.tunnel.state.wanted})
            if needed and loop.time() - probed >= self._table.interval:
                # Probe again, because a router between two LANs of one site may have recovered.
                self._probe_soon([random.choice(needed)])  # noqa: S311 - not used for security
                probed = loop.time()


def describe_unreachable(found: Collection[tuple[str, Key, str]]) -> Iterable[str]:
    """Yield one event message for each reason why Service endpoints are unreachable.

    `found` holds (problem, Service, node) tuples.
    """
    for problem in sorted({each[0] for each in found}):
        services = _abbreviate({f"{key.namespace}/{key.name}" for why, key, _ in found if why == problem})
        nodes = _abbreviate({node for why, _, node in found if why == problem})
        yield (
            f"endpoints of Service {services} on node {nodes} get no connections from this node: {problem}"
        )


def _abbreviate(names: Collection[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED_NAMES} more" if len(names) > _MAX_LISTED_NAMES else ""
    return ", ".join(sorted(names)[:_MAX_LISTED_NAMES]) + more

"""Divides the other nodes into neighbours and those of other sites, and tells routes and Services (docs/sites.md)."""

import asyncio
import random
from bisect import bisect
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_network

from edgekube.api.resource import Key
from edgekube.lib.aio import keep_running
from edgekube.network.base import NetworkError, Peer
from edgekube.proxy.services.proxy import ServiceProxy
from edgekube.proxy.services.reachability import Reachability
from edgekube.proxy.sites.neighbor_prober import NeighbourProber
from edgekube.proxy.sites.neighbors import INTERVAL_SECONDS, OFFLINE_INTERVAL_SECONDS, NeighbourTable
from edgekube.proxy.sites.tunnel import TunnelAccess, TunnelLoop

UNREACHABLE = "EndpointUnreachable"
"""Reason of the event; it is the Node's, since a node may not write into other namespaces."""
OFFLINE = "they are at another site, and this node is not connected to the server"
_REVIEW_SECONDS = 2.0
_NAMED = 3
"""Nodes and Services that an event names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteEffects:
    """`resync_routes()` when neighbours change, `warn(reason, message)`, and `release(cidrs)` of flows without an answer."""

    resync_routes: Callable[[], None]
    warn: Callable[[str, str], None]
    release: Callable[[Sequence[str]], Awaitable[object]]


class Sites:
    """The ways from this node to all others."""

    def __init__(
        self,
        table: NeighbourTable,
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
        self._prober = NeighbourProber(table, self.publish)
        self.tunnel = TunnelLoop(self, access)
        self.peers: Mapping[str, Peer] = {}
        self.distant: frozenset[str] = frozenset()
        self.trap_problem = ""
        """Why packets cannot open the tunnel."""
        self._ranges: list[tuple[int, bytes, bytes, str]] | None = None
        self._is_connected = False
        self._has_distant = asyncio.Event()

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._prober.run(), name="neighbours")
            group.create_task(keep_running(self.tunnel.run, "tunnel"), name="tunnel")
            group.create_task(self._review(), name="unreachable-endpoints")

    def set_peers(self, peers: Mapping[str, Peer], own: str, *, routed: Collection[str]) -> None:
        """Take all other nodes, as NeighbourTable.update does; raises NetworkError."""
        self._table.update(peers, own, routed=routed)
        self.peers = peers
        self.distant = self._table.distant
        self._ranges = None
        self._prober.wake()
        self.tunnel.wake()
        self._prober.bind(own if peers else "")

    def neighbours(self) -> Mapping[str, Peer]:
        """Return the nodes that are reached directly."""
        return {name: peer for name, peer in self.peers.items() if name not in self.distant}

    def set_connected(self, *, is_connected: bool) -> None:
        """Take the state of the link to the server."""
        self._is_connected = is_connected
        self._table.interval = INTERVAL_SECONDS if is_connected else OFFLINE_INTERVAL_SECONDS
        self._hurry(self.neighbours())
        if is_connected:
            self.tunnel.state.retry_now()
            if self.tunnel.state.counters:
                self.tunnel.refresh()

    def trapped(self, destination: bytes, packet: bytes) -> None:
        """Take a packet for a pod to which there is no route."""
        node = self._node_of(destination)
        if node in self.distant and self.tunnel.state.demand(
            node, packet, now=asyncio.get_running_loop().time()
        ):
            self._hurry([node])
            self.tunnel.wake()

    def missed(self) -> Collection[str]:
        """Return the nodes whose endpoints are left out of Services."""
        return {node for problems in self._proxy.unreachable.values() for node in problems}

    def doubt(self, nodes: Iterable[str]) -> None:
        """Check whether these are neighbours still."""
        if near := set(nodes) - self.distant:
            self._table.doubt(near, asyncio.get_running_loop().time())
            self._prober.wake()

    def publish(self) -> None:
        """Tell routes and Services what has changed."""
        if (distant := self._table.distant) != self.distant:
            self.distant = distant
            self._effects.resync_routes()
        (self._has_distant.set if distant else self._has_distant.clear)()
        state = self.tunnel.state
        common = self.trap_problem or (self.tunnel.problem if self._is_connected else OFFLINE)
        problems = dict.fromkeys(distant - state.counters.keys() if common else (), common) | state.problems
        silent = frozenset[str]() if self._is_connected else self._table.silent
        self._proxy.set_reachability(Reachability(distant, problems, silent, self._cidrs))

    def _hurry(self, nodes: Iterable[str]) -> None:
        self._table.hurry(nodes)
        self._prober.wake()

    def _node_of(self, address: bytes) -> str:
        if self._ranges is None:
            networks = (
                (ip_network(cidr), name) for name, peer in self.peers.items() for cidr in peer.pod_cidrs
            )
            self._ranges = sorted(
                (each.max_prefixlen // 8, each[0].packed, each[-1].packed, name) for each, name in networks
            )
        place = bisect(self._ranges, (len(address), address), key=lambda item: item[:2])
        size, _first, last, name = self._ranges[place - 1] if place else (0, b"", b"", "")
        return name if size == len(address) and address <= last else ""

    async def _review(self) -> None:
        """Report endpoints that are left out for more than a moment, and free the connections that wait for them."""
        loop = asyncio.get_running_loop()
        seen: set[tuple[str, Key, str]] = set()
        reported = seen
        probed = 0.0
        while True:
            if not seen:
                await self._has_distant.wait()
            await asyncio.sleep(_REVIEW_SECONDS)
            found = {
                (problem, service, node)
                for service, nodes in self._proxy.unreachable.items()
                for node, problem in nodes.items()
            }
            for message in describe_unreachable((found & seen) - reported):
                self._effects.warn(UNREACHABLE, message)
            new = {node for _, _, node in found - seen} & self.peers.keys()
            reported = found & seen
            seen = found
            if new:
                # The client's next SYN is then balanced anew.
                with suppress(NetworkError, OSError):
                    await self._effects.release([cidr for node in new for cidr in self.peers[node].pod_cidrs])
            needed = sorted({*self.missed(), *self.tunnel.state.wanted})
            if needed and loop.time() - probed >= self._table.interval:
                # A router between two LANs of one site may have come back.
                self._hurry([random.choice(needed)])  # noqa: S311 - no secret
                probed = loop.time()


def describe_unreachable(found: Collection[tuple[str, Key, str]]) -> Iterable[str]:
    """Yield one message for each problem among triples of problem, Service and node."""
    for problem in sorted({each[0] for each in found}):
        services = _some({f"{key.namespace}/{key.name}" for why, key, _ in found if why == problem})
        nodes = _some({node for why, _, node in found if why == problem})
        yield f"endpoints of Service {services} on node {nodes} get no connections from this node: {problem}"


def _some(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
    return ", ".join(sorted(names)[:_NAMED]) + more

"""Open the WireGuard tunnel to remote nodes on demand, and close it when it is not needed.

A remote node is a node that this node cannot reach directly. The tunnel is needed when this node sends a
packet to a remote node, or when a remote node requests it.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from typing import Protocol

from edgekube.agent.network.sites.tunnel_state import TunnelState
from edgekube.host.network.base import NetworkError, Peer
from edgekube.host.network.wireguard.base import Tunnel, TunnelPeer
from edgekube.lib.aio import wait_for_event
from edgekube.lib.problems import Problem
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.lib.rate_limit import TokenBucket
from edgekube.lib.supervisor import current_problems
from edgekube.protocol.base import Disconnected
from edgekube.protocol.tunnel_messages import MAX_WANTED, TunnelGrant, TunnelRequest

log = logging.getLogger(__name__)

TICK_SECONDS = 2.0
KEEP_ALIVE_SECONDS = 24.0
"""The interval of keepalive packets. Many NAT routers drop an idle UDP flow after 30 seconds."""
RENEW_SECONDS = 600.0
"""The interval at which the request is repeated without a change, in case a notification from the hub was
lost.
"""
_PROBE_WAIT_SECONDS = 0.3
"""The time that a neighbor has to answer its probe before the tunnel is opened for it."""
_MAX_LISTED_NODES = 3
FAILING = Problem(
    reason="TunnelFailing",
    message="This node cannot open its tunnel, so its pods cannot reach those at other sites",
)
NO_RESPONSE = Problem(
    reason="TunnelFailing",
    message="These nodes at other sites do not respond through this node's tunnel",
    variant="NoResponse",
)


class SiteView(Protocol):
    """The interface through which the WireGuard tunnel's control loop accesses other nodes' state."""

    peers: Mapping[str, Peer]
    remote_nodes: frozenset[str]

    def unreachable_nodes(self) -> Collection[str]:
        """Return the nodes whose endpoints are excluded from Services because they are unreachable."""
        ...

    def verify(self, nodes: Iterable[str]) -> None:
        """Check that these nodes are still directly reachable, without the tunnel."""
        ...

    def publish(self) -> None:
        """Pass the WireGuard tunnel's state to the route controller and the service proxy."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelAccess:
    """The functions through which the WireGuard tunnel's loop accesses the kernel and the server."""

    open: Callable[[], AbstractAsyncContextManager[Tunnel]]
    request: Callable[[TunnelRequest], Awaitable[TunnelGrant]]
    hosts: Callable[[], Iterable[str]]
    """Returns the hosts of the servers."""


class TunnelLoop:
    """The control loop that keeps the WireGuard peers of the tunnel up to date.

    The loop has two inputs. `state` records the nodes that need the tunnel, and the server provides the
    WireGuard keys of those nodes on request.
    """

    def __init__(self, sites: SiteView, access: TunnelAccess) -> None:
        self._sites = sites
        self._access = access
        self._supervisor = ProgramSupervisor("WireGuard", problem=FAILING)
        self.state = TunnelState()
        self.problem = ""
        """The reason why the tunnel cannot be opened, or "" if there is no problem."""
        self._failed_for: set[str] = set()
        """The nodes for which the tunnel could not be opened."""
        self._wake = asyncio.Event()
        self._is_stale = False
        self._requested: tuple[frozenset[str], frozenset[str]] = (frozenset(), frozenset())
        self._renew_at = 0.0
        self._requests = TokenBucket(0.5, 30)
        self._peers: dict[str, TunnelPeer] = {}

    def wake(self) -> None:
        """Wake the WireGuard tunnel's control loop so that it checks which nodes need the tunnel."""
        self._wake.set()

    def refresh(self) -> None:
        """Request the WireGuard tunnel's configuration from the server again, because it is outdated."""
        self._is_stale = True
        self.wake()

    async def run(self) -> None:
        """Open and close the WireGuard tunnel to remote nodes as needed, until canceled."""
        if self.state.wanted or self._is_stale:
            self.wake()  # An earlier run was interrupted.
        while True:
            await self._wait(TICK_SECONDS if self.state.problems or self.problem else None)
            await asyncio.sleep(0 if self._is_stale else _PROBE_WAIT_SECONDS)
            self._advance()
            if self.state.wanted or self._is_stale:
                await self._open()
            elif not self.state.problems:
                self.problem = ""
            self._sites.publish()

    async def _open(self) -> None:
        try:
            async with self._access.open() as tunnel:
                await self._serve(tunnel)
        except (NetworkError, Disconnected, OSError) as error:
            problem = f"the tunnel between sites cannot be opened: {error}"
            if not isinstance(error, Disconnected):
                self._supervisor.mark_failed(error)
                self._failed_for.update(self.state.wanted)
            self.problem = problem
            self._is_stale = False
            self.state.fail(self.state.wanted, problem, now=_now())
        finally:
            self._peers = {}
            self.state.counters = {}
            self.state.deadlines = {}

    async def _serve(self, tunnel: Tunnel) -> None:
        """Maintain the open WireGuard tunnel until no remote node needs it or it must be recreated."""
        first = grant = await self._request(tunnel)
        if grant.secret:
            await self._connect(tunnel, grant)
        self.problem = ""
        self._failed_for.clear()
        self._supervisor.mark_ready()
        registered = _now()
        while grant.secret and grant.secret == first.secret:
            await self._reconcile(tunnel, grant)
            if not (self._is_request_due() and self._requests.take(_now())):
                await self._wait(TICK_SECONDS)
            else:
                # Existing peers keep working while the hub is unreachable.
                with suppress(Disconnected):
                    grant = await self._request(tunnel)
            # Send keepalives sooner while a response is late. The registration may be lost, or the NAT port
            # changed.
            is_late = min(self.state.deadlines.values(), default=math.inf) < _now() + 4 * TICK_SECONDS
            if _now() - registered >= (TICK_SECONDS if is_late else KEEP_ALIVE_SECONDS):
                tunnel.keep_alive()
                registered = _now()
        log.info("the tunnel between sites (networks that cannot reach each other directly) is closed")
        # A new secret means a new relay, which has none of the sessions, so the tunnel must be reopened.
        self._is_stale |= bool(grant.secret)
        self.wake()

    async def _connect(self, tunnel: Tunnel, grant: TunnelGrant) -> None:
        try:
            await tunnel.connect(self._access.hosts(), grant.port, secret=grant.secret)
        except NetworkError:
            # Withdraw the request. Otherwise, the other nodes would keep their ends of the tunnel open.
            await self._access.request(TunnelRequest(tunnel.public_key, ()))
            raise
        log.info("the tunnel between sites (networks that cannot reach each other directly) is open")

    async def _reconcile(self, tunnel: Tunnel, grant: TunnelGrant) -> None:
        self._advance()
        counters = await tunnel.counters()
        self.state.observe(
            {node: counters[peer.key] for node, peer in self._peers.items() if peer.key in counters}, _now()
        )
        nodes = self._sites.peers
        peers = {
            node: TunnelPeer(key, nodes[node].pod_cidrs) for node, key in grant.keys.items() if node in nodes
        }
        await tunnel.set_peers(peers.values())
        new = {node for node, peer in peers.items() if self._peers.get(node) != peer}
        self._peers = peers
        self._sites.verify(new)
        for node, peer in peers.items():
            if node in new:
                self.state.counters.pop(node, None)
            # Both ends start a handshake. The handshake of the end that becomes ready last succeeds.
            if (
                node in new
                or node in self.state.held
                or (node in self.state.problems and node in self.state.wanted)
            ):
                tunnel.send(peer, self.state.held.pop(node, ()))
        self._sites.publish()

    def _is_request_due(self) -> bool:
        return self._is_stale or self._requested != self._needs() or _now() >= self._renew_at

    def _needs(self) -> tuple[frozenset[str], frozenset[str]]:
        return frozenset(self.state.wanted), frozenset(self.state.problems)

    async def _request(self, tunnel: Tunnel) -> TunnelGrant:
        self._requested = self._needs()
        self._is_stale = False
        self._renew_at = _now() + TICK_SECONDS
        grant = await self._access.request(
            TunnelRequest(tunnel.public_key, tuple(self.state.wanted)[:MAX_WANTED])
        )
        self._renew_at = _now() + RENEW_SECONDS
        self.state.observe_grant(grant, _now())
        return grant

    def _advance(self) -> None:
        self.state.advance(
            _now(), remote_nodes=self._sites.remote_nodes, unreachable_nodes=self._sites.unreachable_nodes()
        )
        if self._failed_for and self._failed_for.isdisjoint(self._sites.remote_nodes):
            # These nodes no longer need the tunnel, so no further attempt would end the problem.
            self._failed_for.clear()
            self._supervisor.mark_working()
        if nodes := self.state.unresponsive_nodes()[:_MAX_LISTED_NODES]:
            current_problems().report(NO_RESPONSE.because(", ".join(nodes)), key="peers")
        else:
            current_problems().clear(NO_RESPONSE.reason, key="peers")

    async def _wait(self, seconds: float | None) -> None:
        await wait_for_event(self._wake, seconds)
        self._wake.clear()


def _now() -> float:
    return asyncio.get_running_loop().time()

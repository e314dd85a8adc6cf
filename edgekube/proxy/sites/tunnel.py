"""Opens the tunnel to other sites when a packet or another node needs it, and closes it when nobody does."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from typing import Protocol

from edgekube.lib.rate_limit import TokenBucket
from edgekube.network.base import NetworkError, Peer
from edgekube.network.wireguard.base import Tunnel, TunnelPeer
from edgekube.proxy.sites.tunnel_state import TunnelState
from edgekube.transport.base import Disconnected
from edgekube.transport.tunnel_messages import MAX_WANTED, TunnelGrant, TunnelRequest

log = logging.getLogger(__name__)

TICK_SECONDS = 2.0
KEEP_ALIVE_SECONDS = 24.0
"""Many NATs forget a UDP flow after 30 s."""
RENEW_SECONDS = 600.0
"""Between requests that nothing calls for: a notice of the hub may have been lost."""
_HEARING_SECONDS = 0.3
"""For a neighbour to answer its probe, before the tunnel is opened for it."""
ABSENT = "their node is not connected to the server"


class SiteView(Protocol):
    """What the loop knows of the other nodes, by name, and whom it tells."""

    peers: Mapping[str, Peer]
    distant: frozenset[str]

    def missed(self) -> Collection[str]:
        """Return the nodes whose endpoints are left out of Services."""
        ...

    def doubt(self, nodes: Iterable[str]) -> None:
        """Check whether these are neighbours still."""
        ...

    def publish(self) -> None:
        """Pass on the state of the tunnel."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelAccess:
    """The ways to the kernel, the hub and the servers' hosts; `warn` reports why the tunnel cannot be opened."""

    open: Callable[[], AbstractAsyncContextManager[Tunnel]]
    request: Callable[[TunnelRequest], Awaitable[TunnelGrant]]
    hosts: Callable[[], Iterable[str]]
    warn: Callable[[str], None]


class TunnelLoop:
    """Keeps the tunnel's peers in line with `state` and with what the hub grants."""

    def __init__(self, sites: SiteView, access: TunnelAccess) -> None:
        self._sites = sites
        self._access = access
        self.state = TunnelState()
        self.problem = ""
        """Why the tunnel leads nowhere."""
        self._wake = asyncio.Event()
        self._is_stale = False
        self._asked: tuple[frozenset[str], frozenset[str]] = (frozenset(), frozenset())
        self._renew_at = 0.0
        self._requests = TokenBucket(0.5, 30)
        self._peers: dict[str, TunnelPeer] = {}

    def wake(self) -> None:
        """Look at the state again."""
        self._wake.set()

    def refresh(self) -> None:
        """Ask the hub again: it has news."""
        self._is_stale = True
        self.wake()

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._wait(TICK_SECONDS if self.state.problems or self.problem else None)
            await asyncio.sleep(0 if self._is_stale else _HEARING_SECONDS)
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
            if problem != self.problem and not isinstance(error, Disconnected):
                self._access.warn(problem)
            self.problem = problem
            self._is_stale = False
            self.state.fail(self.state.wanted, problem, now=_now())
        finally:
            self._peers = {}
            self.state.counters = {}
            self.state.deadlines = {}

    async def _serve(self, tunnel: Tunnel) -> None:
        """Return when the tunnel is not needed any more, or has to be made anew."""
        first = grant = await self._request(tunnel)
        if grant.secret:
            await self._connect(tunnel, grant)
        self.problem = ""
        registered = _now()
        while grant.secret and grant.secret == first.secret:
            await self._reconcile(tunnel, grant)
            if not (self._is_request_due() and self._requests.take(_now())):
                await self._wait(TICK_SECONDS)
            else:
                # What works goes on without the hub.
                with suppress(Disconnected):
                    grant = await self._request(tunnel)
            # Sooner while an answer is late: the registration may be lost, or NAT has given another port.
            is_late = min(self.state.deadlines.values(), default=math.inf) < _now() + 4 * TICK_SECONDS
            if _now() - registered >= (TICK_SECONDS if is_late else KEEP_ALIVE_SECONDS):
                tunnel.keep_alive()
                registered = _now()
        log.info("the tunnel between sites is closed")
        # Another secret: another relay, which knows none of the sessions.
        self._is_stale |= bool(grant.secret)
        self.wake()

    async def _connect(self, tunnel: Tunnel, grant: TunnelGrant) -> None:
        try:
            await tunnel.connect(self._access.hosts(), grant.port, secret=grant.secret)
        except NetworkError:
            # Else the others would keep their ends open.
            await self._access.request(TunnelRequest(tunnel.public_key, ()))
            raise
        log.info("the tunnel between sites is open")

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
        self._sites.doubt(new)
        for node, peer in peers.items():
            if node in new:
                self.state.counters.pop(node, None)
            # Both ends begin a handshake: that of the one which is ready last succeeds.
            if (
                node in new
                or node in self.state.held
                or (node in self.state.problems and node in self.state.wanted)
            ):
                tunnel.send(peer, self.state.held.pop(node, ()))
        self._sites.publish()

    def _is_request_due(self) -> bool:
        return self._is_stale or self._asked != self._needs() or _now() >= self._renew_at

    def _needs(self) -> tuple[frozenset[str], frozenset[str]]:
        return frozenset(self.state.wanted), frozenset(self.state.problems)

    async def _request(self, tunnel: Tunnel) -> TunnelGrant:
        self._asked = self._needs()
        self._is_stale = False
        self._renew_at = _now() + TICK_SECONDS
        grant = await self._access.request(
            TunnelRequest(tunnel.public_key, tuple(self.state.wanted)[:MAX_WANTED])
        )
        self._renew_at = _now() + RENEW_SECONDS
        self.state.fail(grant.absent, ABSENT, now=_now())
        return grant

    def _advance(self) -> None:
        self.state.advance(_now(), distant=self._sites.distant, missed=self._sites.missed())

    async def _wait(self, seconds: float | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        self._wake.clear()


def _now() -> float:
    return asyncio.get_running_loop().time()

"""Track which remote nodes need the WireGuard tunnel and which of them respond through it.

Times are seconds on the monotonic clock. The code in this module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping

from edgekube.host.network.wireguard.base import PeerCounters
from edgekube.lib.backoff import Backoff
from edgekube.protocol.tunnel_messages import TunnelGrant

IDLE_SECONDS = 300.0
"""A node stops being a tunnel peer after this time without traffic."""
CONNECT_SECONDS = 12.0
"""The timeout for the first response. WireGuard repeats its handshake every 5 seconds."""
RESPONSE_TIMEOUT_SECONDS = 18.0
"""The timeout for later responses.

WireGuard acknowledges within 10 seconds and starts a new handshake after 15.
"""
MAX_RETRY_SECONDS = 300.0
MAX_SILENT_TIMEOUTS = 2
ABSENT = "the node of these endpoints is not connected to the server"
NO_ANSWER = (
    "the node of these endpoints does not answer through the tunnel between sites. Check the events "
    "of that node"
)
_KEEPALIVE_SIZE = 32
"""The size in bytes of a WireGuard keepalive, which is the only message that gets no response."""
_HELD_PER_NODE = 8
_HELD_NODES = 64


class TunnelState:
    """Tracks which remote nodes need the WireGuard tunnel, and which cannot be reached through it.

    A failed node stays in the `problems` attribute, even during retries, until it responds or is no longer
    retried.
    """

    def __init__(self) -> None:
        self.wanted: dict[str, float] = {}
        """The nodes that need the tunnel, each with the time of its last use."""
        self.problems: dict[str, str] = {}
        self._timeouts: dict[str, int] = {}
        """The number of attempts that have timed out although the node responded to the server."""
        self._unconfirmed: set[str] = set()
        """The nodes that have timed out since the server's last response."""
        self.held: dict[str, list[bytes]] = {}
        """The packets that are queued until their node becomes a peer."""
        self.counters: dict[str, PeerCounters] = {}
        self.deadlines: dict[str, float] = {}
        """The time by which each node must respond."""
        self._retries: dict[str, float] = {}
        self._backoff: Backoff[str] = Backoff(first=2.0, limit=MAX_RETRY_SECONDS)

    def demand(self, node: str, packet: bytes, *, now: float) -> bool:
        """Record that a packet needs the WireGuard tunnel to a remote node, and queue the packet.

        Args:
            node: The name of the destination node.
            packet: The IP packet that had no route.
            now: The time on the monotonic clock, in seconds.

        Returns:
            True if the tunnel to that node was not needed before. False if it was already needed or is
            waiting for a retry.
        """
        if node in self._retries:
            return False
        is_new = node not in self.wanted
        self.wanted[node] = now
        if len(self.held) < _HELD_NODES and len(self.held.setdefault(node, [])) < _HELD_PER_NODE:
            self.held[node].append(packet)
        return is_new

    def observe(self, counters: Mapping[str, PeerCounters], now: float) -> None:
        """Update the tunnel state from the WireGuard traffic counters of all peers."""
        for node, new in counters.items():
            old = self.counters.get(node, PeerCounters())
            if new != old and node in self.wanted:
                self.wanted[node] = now
            if new.received > old.received:
                self._clear(node)
            elif new.sent - old.sent > _KEEPALIVE_SIZE:
                self.deadlines.setdefault(node, now + RESPONSE_TIMEOUT_SECONDS)
        self.counters = dict(counters)
        for node in self.deadlines.keys() - counters.keys() - self.wanted.keys():
            del self.deadlines[node]
        for node in self.wanted:
            if node in self.problems or not counters.get(node, PeerCounters()).received:
                self.deadlines.setdefault(node, now + CONNECT_SECONDS)
        overdue = [node for node, deadline in self.deadlines.items() if deadline <= now]
        self.fail(overdue, NO_ANSWER, now=now)
        self._unconfirmed.update(overdue)

    def observe_grant(self, grant: TunnelGrant, now: float) -> None:
        """Record which nodes are online. Only their timeouts are a fault of the tunnel."""
        for node in self._unconfirmed.intersection(grant.responsive):
            self._timeouts[node] = self._timeouts.get(node, 0) + 1
        self._unconfirmed.clear()
        for node in grant.absent:
            self._timeouts.pop(node, None)
        self.fail(grant.absent, ABSENT, now=now)

    def unresponsive_nodes(self) -> list[str]:
        """Return the online nodes that keep timing out. They are retried until they respond or go offline."""
        return sorted(node for node, count in self._timeouts.items() if count > MAX_SILENT_TIMEOUTS)

    def fail(self, nodes: Iterable[str], problem: str, *, now: float) -> None:
        """Record that the WireGuard tunnel to these nodes failed, and schedule retries with backoff.

        Args:
            nodes: The names of the nodes.
            problem: The reason, which is shown in events.
            now: The time on the monotonic clock, in seconds.
        """
        for node in tuple(nodes):
            for table in (self.wanted, self.held, self.deadlines):
                table.pop(node, None)
            self.problems[node] = problem
            self._retries[node] = now + self._backoff.next(node)

    def advance(
        self, now: float, *, remote_nodes: Collection[str], unreachable_nodes: Collection[str]
    ) -> None:
        """Start the scheduled retries of the WireGuard tunnel, and forget nodes that need no tunnel.

        A node needs no tunnel if it is idle or has become directly reachable.

        Args:
            now: The time on the monotonic clock, in seconds.
            remote_nodes: The nodes that cannot be reached directly.
            unreachable_nodes: The nodes whose endpoints are excluded from Services. They are retried.
        """
        self._timeouts = {node: count for node, count in self._timeouts.items() if node in remote_nodes}
        for node in [node for node, due in self._retries.items() if due <= now]:
            del self._retries[node]
            if node in unreachable_nodes or node in self._timeouts:
                self.wanted[node] = now
            else:
                del self.problems[node]
        for node, used in tuple(self.wanted.items()):
            if node not in remote_nodes or now - used >= IDLE_SECONDS:
                del self.wanted[node]
                self.held.pop(node, None)
                self._clear(node)

    def retry_now(self) -> None:
        """Skip the remaining delay before retrying the WireGuard tunnel to each unreachable node.

        Call this when the connection to the server is restored.
        """
        self._retries = dict.fromkeys(self._retries, 0.0)

    def _clear(self, node: str) -> None:
        for table in (self.problems, self.deadlines, self._retries, self._timeouts):
            table.pop(node, None)
        self._unconfirmed.discard(node)
        self._backoff.forget(node)

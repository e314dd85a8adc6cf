"""Which nodes the tunnel is needed for, and which of them answer; no I/O. Times are monotonic seconds."""

from collections.abc import Collection, Iterable, Mapping

from edgekube.lib.backoff import Backoff
from edgekube.network.wireguard.base import PeerCounters

IDLE_SECONDS = 300.0
"""Without traffic until a node is not wanted any more."""
CONNECT_SECONDS = 12.0
"""For the first answer: WireGuard repeats its handshake every 5 s."""
SILENT_SECONDS = 18.0
"""For later ones: WireGuard acknowledges within 10 s, and tries a new handshake after 15."""
MAX_RETRY_SECONDS = 300.0
NO_ANSWER = "their node does not answer through the tunnel; see its events"
_KEEPALIVE_SIZE = 32
"""Of the one message that gets no answer."""
_HELD_PER_NODE = 8
_HELD_NODES = 64


class TunnelState:
    """A node that failed stays in `problems`, also while it is tried again, until it answers or nobody misses it."""

    def __init__(self) -> None:
        self.wanted: dict[str, float] = {}
        """When each was used last."""
        self.problems: dict[str, str] = {}
        self.held: dict[str, list[bytes]] = {}
        """Packets that wait for a node to become a peer."""
        self.counters: dict[str, PeerCounters] = {}
        self.deadlines: dict[str, float] = {}
        """By when nodes must have answered."""
        self._retries: dict[str, float] = {}
        self._backoff: Backoff[str] = Backoff(first=2.0, limit=MAX_RETRY_SECONDS)

    def demand(self, node: str, packet: bytes, *, now: float) -> bool:
        """Take a trapped packet; tell whether the node was not wanted before."""
        if node in self._retries:
            return False
        is_new = node not in self.wanted
        self.wanted[node] = now
        if len(self.held) < _HELD_NODES and len(self.held.setdefault(node, [])) < _HELD_PER_NODE:
            self.held[node].append(packet)
        return is_new

    def observe(self, counters: Mapping[str, PeerCounters], now: float) -> None:
        """Take the counters of all peers."""
        for node, new in counters.items():
            old = self.counters.get(node, PeerCounters())
            if new != old and node in self.wanted:
                self.wanted[node] = now
            if new.received > old.received:
                self._clear(node)
            elif new.sent - old.sent > _KEEPALIVE_SIZE:
                self.deadlines.setdefault(node, now + SILENT_SECONDS)
        self.counters = dict(counters)
        for node in self.deadlines.keys() - counters.keys() - self.wanted.keys():
            del self.deadlines[node]
        for node in self.wanted:
            if node in self.problems or not counters.get(node, PeerCounters()).received:
                self.deadlines.setdefault(node, now + CONNECT_SECONDS)
        self.fail([node for node, deadline in self.deadlines.items() if deadline <= now], NO_ANSWER, now=now)

    def fail(self, nodes: Iterable[str], problem: str, *, now: float) -> None:
        """Give up on nodes for a while."""
        for node in tuple(nodes):
            for table in (self.wanted, self.held, self.deadlines):
                table.pop(node, None)
            self.problems[node] = problem
            self._retries[node] = now + self._backoff.next(node)

    def advance(self, now: float, *, distant: Collection[str], missed: Collection[str]) -> None:
        """Drop nodes that are idle or not `distant`; try those again whose endpoints Services have `missed`."""
        for node in [node for node, due in self._retries.items() if due <= now]:
            del self._retries[node]
            if node in missed:
                self.wanted[node] = now
            else:
                del self.problems[node]
        for node, used in tuple(self.wanted.items()):
            if node not in distant or now - used >= IDLE_SECONDS:
                del self.wanted[node]
                self.held.pop(node, None)
                self._clear(node)

    def retry_now(self) -> None:
        """End all pauses: the link is back."""
        self._retries = dict.fromkeys(self._retries, 0.0)

    def _clear(self, node: str) -> None:
        for table in (self.problems, self.deadlines, self._retries):
            table.pop(node, None)
        self._backoff.forget(node)

"""Find the neighbors of this node, which are the nodes that it reaches directly.

An address alone does not identify a neighbor, because many separate networks use the same private addresses,
such as 192.168.1.10. This node therefore sends a random challenge to each node's address. A node is a
neighbor if it responds from that address, with no NAT in between. Messages are authenticated with keys that
are stored in the two Node objects, which hosts outside the cluster cannot read.

A datagram consists of a type byte, an 8-byte hash of the sender's name, an 8-byte challenge and a 16-byte
MAC. Times are seconds on the monotonic clock. The code in this module does no I/O.
"""

import hmac
import math
import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2s
from typing import NamedTuple

from edgekube.host.network.base import Peer

SIZE = 33
_PROBE = b"?"
_ANSWER = b"!"
INTERVAL_SECONDS = 60.0
"""The time between two probes of a neighbor."""
OFFLINE_INTERVAL_SECONDS = 10.0
"""The time between two probes while this node is offline and no server reports failed nodes."""
LOST_SECONDS = 300.0
"""The time for which an unresponsive node stays a neighbor. Its pods keep running during an agent upgrade."""
VERIFY_SECONDS = 4.0
"""The time that a neighbor has to respond after `NeighborTable.verify`."""
_UNRESPONSIVE_AFTER_PROBES = 5
"""The number of unanswered probes, sent within 7.5 seconds, after which a neighbor's endpoints are avoided.
"""
_ROUTED_PROBES = 3
"""The number of probes to an unresponsive node that may pass a router.

Later probes do not leave the LAN, so they cost nothing on a metered connection.
"""
_FIRST_RETRY_SECONDS = 0.5
_BATCH = 32


class Probe(NamedTuple):
    """A UDP datagram that tests whether a node is directly reachable.

    `is_routed` is true if the datagram may pass through a router.
    """

    address: str
    data: bytes
    is_routed: bool


@dataclass(slots=True)
class _Candidate:
    name: str
    peer: Peer
    is_neighbor: bool
    due: float = -math.inf
    sent: float = -math.inf
    lost_at: float = math.inf
    unanswered: int = 0
    challenge: bytes = b""


class NeighborTable:
    """Tracks which other nodes respond to this node's UDP probes and so are directly reachable.

    `name` is the name of this node, and `key` is its key for authenticating the probes.
    """

    def __init__(self, name: str, key: str) -> None:
        self._name = name
        self._key = key
        self._address = ""
        self._candidates: dict[bytes, _Candidate] = {}
        self.interval = INTERVAL_SECONDS

    @property
    def remote_nodes(self) -> frozenset[str]:
        """The names of the nodes that do not respond to UDP reachability probes.

        These nodes are not directly reachable. Nodes that do not take part in probing are never included.
        Their reachability is derived from their IP addresses instead.
        """
        return frozenset(each.name for each in self._candidates.values() if not each.is_neighbor)

    @property
    def unresponsive(self) -> frozenset[str]:
        """The names of the directly reachable nodes that no longer respond to UDP reachability probes."""
        return frozenset(
            each.name
            for each in self._candidates.values()
            if each.is_neighbor and each.unanswered >= _UNRESPONSIVE_AFTER_PROBES
        )

    @property
    def next_due(self) -> float:
        """The time on the monotonic clock at which to check next for reachability probes to send."""
        return min((min(each.due, each.lost_at) for each in self._candidates.values()), default=math.inf)

    def update(self, peers: Mapping[str, Peer], own: str, *, routed: Collection[str]) -> None:
        """Replace the list of nodes to probe for direct reachability.

        Args:
            peers: All other nodes by name.
            own: The IP address of this node.
            routed: The pod CIDRs that already have a route. Their nodes start as directly reachable, because
                a previous agent process found that they were.
        """
        before = self._candidates
        self._candidates = {}
        for name, peer in peers.items():
            if peer.probe_key:
                known = before.get(_name_hash(name))
                if known is None or known.peer.address != peer.address or own != self._address:
                    known = _Candidate(name, peer, is_neighbor=known is None and peer.pod_cidr in routed)
                known.peer = peer
                self._candidates[_name_hash(name)] = known
        self._address = own

    def probe_soon(self, names: Iterable[str]) -> None:
        """Schedule UDP probes that test whether these nodes are reachable without the tunnel.

        These probes may pass through routers.
        """
        for each in self._named(names):
            each.due = min(each.due, each.sent + _FIRST_RETRY_SECONDS)
            if not each.is_neighbor:
                each.unanswered = min(each.unanswered, _ROUTED_PROBES - 1)

    def verify(self, names: Iterable[str], now: float) -> None:
        """Check that these nodes are still neighbors, which means directly reachable.

        A node that does not respond to a probe within `VERIFY_SECONDS` is reclassified as remote. Call this
        for nodes that report that they cannot reach this node directly.
        """
        for each in self._named(names):
            if each.is_neighbor and each.lost_at > now + VERIFY_SECONDS:
                each.due = now
                each.lost_at = now + VERIFY_SECONDS
                each.unanswered = 0

    def probes(self, now: float) -> list[Probe]:
        """Return the next batch of reachability probes that must be sent now.

        Nodes that have not responded for too long no longer count as directly reachable.
        """
        found: list[Probe] = []
        for each in sorted(self._candidates.values(), key=lambda each: each.due):
            if each.lost_at <= now:
                each.is_neighbor = False
                each.lost_at = math.inf
            if each.due > now or len(found) >= _BATCH:
                continue
            each.challenge = each.challenge or secrets.token_bytes(8)
            is_routed = each.is_neighbor or each.unanswered < _ROUTED_PROBES
            found.append(Probe(each.peer.address, self._message(_PROBE, each.challenge, each), is_routed))
            each.sent = now
            each.due = now + min(_FIRST_RETRY_SECONDS * 2 ** min(each.unanswered, 16), self._probe_interval)
            each.unanswered += 1
            if each.is_neighbor:
                each.lost_at = min(each.lost_at, now + LOST_SECONDS)
        return found

    def receive(self, data: bytes, source: str, *, now: float) -> bytes | None:
        """Process a received reachability probe, or a response to a probe that this node sent.

        Args:
            data: The payload of the UDP datagram.
            source: The IP address of the sender.
            now: The time on the monotonic clock, in seconds.

        Returns:
            The reply to send, b"" if no reply is needed, or None if the datagram is not a valid message from
            a known node.
        """
        kind = data[:1]
        sender = self._candidates.get(data[1:9])
        challenge = data[9:17]
        if sender is None or source != sender.peer.address:
            return None
        if not hmac.compare_digest(
            data[17:], _mac(data[:17], sender.peer.probe_key, source, self._key, self._address)
        ):
            return None
        if kind == _PROBE:
            if sender.unanswered:
                sender.due = min(sender.due, sender.sent + _FIRST_RETRY_SECONDS / 10)
                self.probe_soon([sender.name])
            return self._message(_ANSWER, challenge, sender)
        if challenge != sender.challenge:
            return None
        sender.is_neighbor = True
        sender.lost_at = math.inf
        sender.unanswered = 0
        sender.challenge = b""
        sender.due = now + self._probe_interval
        return b""

    @property
    def _probe_interval(self) -> float:
        """The seconds between two reachability probes of the same node.

        The interval grows with the cluster, so that on average this node sends at most one probe per second.
        """
        return max(self.interval, len(self._candidates))

    def _named(self, names: Iterable[str]) -> Iterable[_Candidate]:
        return filter(None, (self._candidates.get(_name_hash(name)) for name in names))

    def _message(self, kind: bytes, challenge: bytes, receiver: _Candidate) -> bytes:
        head = kind + _name_hash(self._name) + challenge
        return head + _mac(head, self._key, self._address, receiver.peer.probe_key, receiver.peer.address)


def _name_hash(name: str) -> bytes:
    return blake2s(name.encode(), digest_size=8).digest()


def _mac(head: bytes, *ends: str) -> bytes:
    return hmac.digest(" ".join(ends).encode(), head, "sha256")[:16]

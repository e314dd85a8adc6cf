"""
Finds the nodes that this one reaches directly, by probes to their addresses; no I/O.

Addresses say nothing: every shop has a 192.168.1.10. A node is a neighbour when it answers a random challenge from its
own address, without NAT between, and with the keys of both Node objects, which strangers cannot read.
A datagram is: kind, 8 bytes that name the sender, the challenge of 8 bytes, a MAC of 16. Times are monotonic seconds.
"""

import hmac
import math
import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2s
from typing import NamedTuple

from edgekube.network.base import Peer

SIZE = 33
_PROBE = b"?"
_ANSWER = b"!"
INTERVAL_SECONDS = 60.0
OFFLINE_INTERVAL_SECONDS = 10.0
"""Between probes of a neighbour; less while no server tells which nodes are gone."""
LOST_SECONDS = 300.0
"""Of silence until a neighbour is none any more: its pods go on while its agent is upgraded."""
DOUBT_SECONDS = 4.0
_SILENT_PROBES = 5
"""Unanswered ones, in 7.5 s, after which a neighbour's endpoints are avoided."""
_ROUTED_PROBES = 3
"""To a node that does not answer; later ones do not leave the LAN, and so cost nothing on a metered link."""
_FIRST_RETRY_SECONDS = 0.5
_BATCH = 32


class Probe(NamedTuple):
    """A datagram to send; `is_routed`: it may pass a router."""

    address: str
    data: bytes
    is_routed: bool


@dataclass(slots=True)
class _Candidate:
    name: str
    peer: Peer
    is_heard: bool
    due: float = -math.inf
    sent: float = -math.inf
    lost_at: float = math.inf
    unanswered: int = 0
    challenge: bytes = b""


class NeighbourTable:
    """What the node `name` with the probe key `key` has heard of the others."""

    def __init__(self, name: str, key: str) -> None:
        self._name = name
        self._key = key
        self._address = ""
        self._candidates: dict[bytes, _Candidate] = {}
        self.interval = INTERVAL_SECONDS

    @property
    def distant(self) -> frozenset[str]:
        """The nodes that are not heard. Those that take no probes are none of them: their addresses decide."""
        return frozenset(each.name for each in self._candidates.values() if not each.is_heard)

    @property
    def silent(self) -> frozenset[str]:
        """The neighbours that have stopped answering."""
        return frozenset(
            each.name
            for each in self._candidates.values()
            if each.is_heard and each.unanswered >= _SILENT_PROBES
        )

    @property
    def next_due(self) -> float:
        """When `probes` has something to do."""
        return min((min(each.due, each.lost_at) for each in self._candidates.values()), default=math.inf)

    def update(self, peers: Mapping[str, Peer], own: str, *, routed: Collection[str]) -> None:
        """Take the cluster's nodes and this one's address; nodes whose CIDR is `routed` were heard by an earlier agent."""
        before = self._candidates
        self._candidates = {}
        for name, peer in peers.items():
            if peer.probe_key:
                known = before.get(_name_of(name))
                if known is None or known.peer.address != peer.address or own != self._address:
                    known = _Candidate(name, peer, is_heard=known is None and peer.pod_cidr in routed)
                known.peer = peer
                self._candidates[_name_of(name)] = known
        self._address = own

    def hurry(self, names: Iterable[str]) -> None:
        """Probe these nodes soon, also through routers."""
        for each in self._named(names):
            each.due = min(each.due, each.sent + _FIRST_RETRY_SECONDS)
            if not each.is_heard:
                each.unanswered = min(each.unanswered, _ROUTED_PROBES - 1)

    def doubt(self, names: Iterable[str], now: float) -> None:
        """Give up these neighbours unless they answer at once: they say that they do not hear this node."""
        for each in self._named(names):
            if each.is_heard and each.lost_at > now + DOUBT_SECONDS:
                each.due = now
                each.lost_at = now + DOUBT_SECONDS
                each.unanswered = 0

    def probes(self, now: float) -> list[Probe]:
        """Return a batch of the probes that are due, and give up neighbours that were silent too long."""
        found: list[Probe] = []
        for each in sorted(self._candidates.values(), key=lambda each: each.due):
            if each.lost_at <= now:
                each.is_heard = False
                each.lost_at = math.inf
            if each.due > now or len(found) >= _BATCH:
                continue
            each.challenge = each.challenge or secrets.token_bytes(8)
            is_routed = each.is_heard or each.unanswered < _ROUTED_PROBES
            found.append(Probe(each.peer.address, self._message(_PROBE, each.challenge, each), is_routed))
            each.sent = now
            each.due = now + min(_FIRST_RETRY_SECONDS * 2 ** min(each.unanswered, 16), self._pause)
            each.unanswered += 1
            if each.is_heard:
                each.lost_at = min(each.lost_at, now + LOST_SECONDS)
        return found

    def receive(self, data: bytes, source: str, *, now: float) -> bytes | None:
        """Take a datagram; return the answer to it, b"" if it needs none, None if it is of no node."""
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
                self.hurry([sender.name])
            return self._message(_ANSWER, challenge, sender)
        if challenge != sender.challenge:
            return None
        sender.is_heard = True
        sender.lost_at = math.inf
        sender.unanswered = 0
        sender.challenge = b""
        sender.due = now + self._pause
        return b""

    @property
    def _pause(self) -> float:
        """Seconds between probes of one node: in a large cluster one goes out each second."""
        return max(self.interval, len(self._candidates))

    def _named(self, names: Iterable[str]) -> Iterable[_Candidate]:
        return filter(None, (self._candidates.get(_name_of(name)) for name in names))

    def _message(self, kind: bytes, challenge: bytes, receiver: _Candidate) -> bytes:
        head = kind + _name_of(self._name) + challenge
        return head + _mac(head, self._key, self._address, receiver.peer.probe_key, receiver.peer.address)


def _name_of(name: str) -> bytes:
    return blake2s(name.encode(), digest_size=8).digest()


def _mac(head: bytes, *ends: str) -> bytes:
    return hmac.digest(" ".join(ends).encode(), head, "sha256")[:16]

"""
Decides where the relay sends a datagram; no I/O (https://www.wireguard.com/protocol/).

WireGuard's messages pass unchanged, and the relay has no key to read them. An initiation names its receiver by mac1,
which is keyed by the receiver's public key; all later messages carry an index that the handshake showed.
Where a board is behind its NAT, it tells by a registration from WireGuard's own port, signed with a secret from the hub.
"""

import hmac
from collections import deque
from dataclasses import dataclass, field
from hashlib import blake2s

from edgekube.lib.rate_limit import TokenBucket
from edgekube.network.wireguard.base import SocketAddress

INITIATION = 1
RESPONSE = 2
COOKIE = 3
DATA = 4
REGISTER = 0xE0
PING = 0xE1
PONG = 0xE2
"""Our own messages: kind, 8 bytes that name the secret, a counter of 4 bytes, a MAC of 16."""
CONTROL_SIZE = 29
_HANDSHAKE_SIZES = {INITIATION: 148, RESPONSE: 92}
_INDEXES_PER_PAIR = 32
"""More than the attempts at a new session while the old one lasts."""


def control_message(kind: int, secret: bytes, *, counter: int) -> bytes:
    """Return a REGISTER, PING or PONG."""
    head = bytes([kind]) + _name_of(secret) + counter.to_bytes(4)
    return head + _mac(secret, head)


def _name_of(secret: bytes) -> bytes:
    return _mac(secret, b"name")[:8]


def _mac(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=16).digest()


@dataclass(slots=True, eq=False)
class _Member:
    secret: bytes
    mac1_key: bytes
    address: SocketAddress | None = None
    local: bytes = b""
    counter: int = -1
    receivers: "dict[bytes, _Member]" = field(default_factory=dict)
    """Whom this member means by a receiver index."""
    indexes: "dict[_Member, deque[bytes]]" = field(default_factory=dict)
    initiations: TokenBucket = field(default_factory=lambda: TokenBucket(20, 200))


Delivery = tuple[bytes, SocketAddress, bytes]
"""A datagram, its destination, and the `local` that this destination has sent to."""


class RelayTable:
    """The boards that the hub admitted, their addresses and their sessions."""

    def __init__(self) -> None:
        self._members: dict[bytes, _Member] = {}
        self._by_address: dict[SocketAddress | None, _Member] = {}

    def add(self, secret: bytes, public_key: bytes) -> None:
        """Admit a board."""
        self._members.setdefault(
            _name_of(secret), _Member(secret, blake2s(b"mac1----" + public_key).digest())
        )

    def remove(self, secret: bytes) -> None:
        """Pass nothing from or to a board any more."""
        if gone := self._members.pop(_name_of(secret), None):
            self._by_address.pop(gone.address, None)
            for member in self._members.values():
                for index in member.indexes.pop(gone, ()):
                    del member.receivers[index]

    def route(self, data: bytes, source: SocketAddress, *, local: bytes = b"", now: float) -> Delivery | None:
        """Return what to send for a datagram, None for nothing; `local` stands for the address it was sent to."""
        if len(data) <= CONTROL_SIZE:
            return self._control(data, source, local)
        sender = self._by_address.get(source)
        if sender is None:
            return None
        receiver = (
            sender.receivers.get(data[4:8])
            if data[0] in {DATA, COOKIE}
            else self._handshake(data, sender, now)
        )
        return (data, receiver.address, receiver.local) if receiver and receiver.address else None

    def _handshake(self, data: bytes, sender: _Member, now: float) -> _Member | None:
        if len(data) != _HANDSHAKE_SIZES.get(data[0]):
            return None
        receiver = None
        if data[0] == RESPONSE:
            receiver = sender.receivers.get(data[8:12])
        elif sender.initiations.take(now):
            signed = data[:116]
            mac1 = data[116:132]
            receiver = next(
                (each for each in self._members.values() if _mac(each.mac1_key, signed) == mac1), None
            )
        # An index stays with who had it first, and nobody pushes out another's.
        if receiver is not None and (index := data[4:8]) not in receiver.receivers:
            receiver.receivers[index] = sender
            indexes = receiver.indexes.setdefault(sender, deque())
            indexes.append(index)
            if len(indexes) > _INDEXES_PER_PAIR:
                del receiver.receivers[indexes.popleft()]
        return receiver

    def _control(self, data: bytes, source: SocketAddress, local: bytes) -> Delivery | None:
        member = self._members.get(data[1:9])
        counter = int.from_bytes(data[9:13])
        if member is None or not hmac.compare_digest(data[13:], _mac(member.secret, data[:13])):
            return None
        if data[0] == PING:
            return control_message(PONG, member.secret, counter=counter), source, local
        if data[0] == REGISTER and counter > member.counter:
            self._by_address.pop(member.address, None)
            if former := self._by_address.get(source):
                former.address = None
            member.address = source
            member.local = local
            member.counter = counter
            self._by_address[source] = member
        return None

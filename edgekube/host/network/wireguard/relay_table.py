"""Decides where the WireGuard relay forwards each datagram.

WireGuard messages pass through unchanged, and the relay has no key to decrypt them. The relay identifies the
receiver of a handshake initiation by its mac1 field, which is keyed with the receiver's public key. All later
messages carry an index that the relay saw in the handshake. See https://www.wireguard.com/protocol/.

The relay learns a node's address behind NAT from a registration that the node sends from WireGuard's port.
The registration is signed with a secret that the server issued. The functions in this module do no I/O.
"""

import hmac
from collections import deque
from dataclasses import dataclass, field
from hashlib import blake2s

from edgekube.host.network.wireguard.base import SocketAddress
from edgekube.lib.rate_limit import TokenBucket

INITIATION = 1
RESPONSE = 2
COOKIE = 3
DATA = 4
REGISTER = 0xE0
PING = 0xE1
PONG = 0xE2
"""The relay's reply to a PING."""
CONTROL_SIZE = 29
"""The size in bytes of a REGISTER, PING or PONG message.

It consists of the kind (1 byte), the ID of the secret (8), a counter (4) and a MAC (16).
"""
_HANDSHAKE_SIZES = {INITIATION: 148, RESPONSE: 92}
_INDEXES_PER_PAIR = 32
"""The number of indexes kept per pair of nodes. It exceeds the handshake attempts during one session."""


def control_message(kind: int, secret: bytes, *, counter: int) -> bytes:
    """Build a signed control message for the WireGuard relay protocol.

    Args:
        kind: REGISTER, PING or PONG.
        secret: The node's secret, which signs the message.
        counter: The sequence number of a registration. A PONG repeats the counter of its PING.
    """
    head = bytes([kind]) + _secret_id(secret) + counter.to_bytes(4)
    return head + _mac(secret, head)


def _secret_id(secret: bytes) -> bytes:
    return _mac(secret, b"name")[:8]


def _mac(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=16).digest()


@dataclass(slots=True, eq=False)
class _Node:
    secret: bytes
    mac1_key: bytes
    address: SocketAddress | None = None
    local: bytes = b""
    counter: int = -1
    receivers: "dict[bytes, _Node]" = field(default_factory=dict)
    """The destination of each receiver index that this node uses."""
    indexes: "dict[_Node, deque[bytes]]" = field(default_factory=dict)
    initiations: TokenBucket = field(default_factory=lambda: TokenBucket(20, 200))


Delivery = tuple[bytes, SocketAddress, bytes]
"""A datagram to send, its destination, and the relay's local address to send it from."""


class RelayTable:
    """The nodes that may use the WireGuard relay, with their addresses and sessions."""

    def __init__(self) -> None:
        self._nodes: dict[bytes, _Node] = {}
        self._by_address: dict[SocketAddress | None, _Node] = {}

    def add(self, secret: bytes, public_key: bytes) -> None:
        """Allow the node with this secret and WireGuard public key to use the relay."""
        self._nodes.setdefault(_secret_id(secret), _Node(secret, blake2s(b"mac1----" + public_key).digest()))

    def remove(self, secret: bytes) -> None:
        """Stop forwarding datagrams from and to the node with this secret."""
        if removed := self._nodes.pop(_secret_id(secret), None):
            self._by_address.pop(removed.address, None)
            for node in self._nodes.values():
                for index in node.indexes.pop(removed, ()):
                    del node.receivers[index]

    def route(self, data: bytes, source: SocketAddress, *, local: bytes = b"", now: float) -> Delivery | None:
        """Return the datagram that the relay forwards or replies with, and its destination.

        Args:
            data: The received datagram.
            source: The sender's address.
            local: An opaque value that identifies the relay's own address at which the datagram arrived.
            now: The time on the monotonic clock, in seconds.

        Returns:
            The datagram, the receiver's address, and the `local` value to send from. None if nothing is sent.
        """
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

    def _handshake(self, data: bytes, sender: _Node, now: float) -> _Node | None:
        if len(data) != _HANDSHAKE_SIZES.get(data[0]):
            return None
        receiver = None
        if data[0] == RESPONSE:
            receiver = sender.receivers.get(data[8:12])
        elif sender.initiations.take(now):
            signed = data[:116]
            mac1 = data[116:132]
            receiver = next(
                (each for each in self._nodes.values() if _mac(each.mac1_key, signed) == mac1), None
            )
        # An index belongs to the node that used it first, and a node can evict only its own indexes.
        if receiver is not None and (index := data[4:8]) not in receiver.receivers:
            receiver.receivers[index] = sender
            indexes = receiver.indexes.setdefault(sender, deque())
            indexes.append(index)
            if len(indexes) > _INDEXES_PER_PAIR:
                del receiver.receivers[indexes.popleft()]
        return receiver

    def _control(self, data: bytes, source: SocketAddress, local: bytes) -> Delivery | None:
        node = self._nodes.get(data[1:9])
        counter = int.from_bytes(data[9:13])
        if node is None or not hmac.compare_digest(data[13:], _mac(node.secret, data[:13])):
            return None
        if data[0] == PING:
            return control_message(PONG, node.secret, counter=counter), source, local
        if data[0] == REGISTER and counter > node.counter:
            self._by_address.pop(node.address, None)
            if former := self._by_address.get(source):
                former.address = None
            node.address = source
            node.local = local
            node.counter = counter
            self._by_address[source] = node
        return None

"""
Introduces nodes of different sites to each other, and admits them to the relay.

Nothing is stored: nodes ask again when a new hub does not know them.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

import msgspec

from edgekube.api.edge.boards import board_identity
from edgekube.api.errors import Forbidden
from edgekube.api.types import core_v1
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.lib.rate_limit import TokenBucket
from edgekube.transport.tunnel_messages import MAX_WANTED, TunnelGrant, TunnelRequest

REFUSAL_SECONDS = 15.0
"""By when all brokers refuse a board that has lost its Node; until then it can ask again."""


class TunnelRelay(Protocol):
    """Passes WireGuard's messages between the nodes that are admitted, at a UDP `port`."""

    port: int

    def add(self, secret: bytes, public_key: bytes) -> None:
        """Admit a node."""
        ...

    def remove(self, secret: bytes) -> None:
        """End that."""
        ...


class _Member(NamedTuple):
    key: bytes
    secret: bytes
    wanted: frozenset[str]


class TunnelDirectory:
    """Keys of the nodes whose tunnel is open, and who wants whom; `notify(node)` makes a node ask again."""

    def __init__(
        self, relay: TunnelRelay, *, is_connected: Callable[[str], bool], notify: Callable[[str], None]
    ) -> None:
        self._relay = relay
        self._is_connected = is_connected
        self._notify = notify
        self._members: dict[str, _Member] = {}
        self._notices: dict[str, TokenBucket] = {}
        """Limits how often each node makes others spend their bytes."""

    async def handle(self, node: str, body: bytes) -> bytes:
        """Answer a TunnelRequest."""
        request = decode_msgpack(body, TunnelRequest)
        if any(each.key == request.public_key and name != node for name, each in self._members.items()):
            raise Forbidden("the public key is that of another node")
        for name in [name for name in self._partners(node) if not self._is_connected(name)]:
            self.remove(name)
        wanted = frozenset(filter(self._is_connected, request.wanted)) - {node}
        absent = tuple(name for name in request.wanted if name not in wanted)
        self._put(node, request.public_key, wanted)
        partners = self._partners(node)
        if not partners:
            self.remove(node)
        keys = {name: self._members[name].key for name in partners if name in self._members}
        secret = self._members[node].secret if partners else b""
        return msgspec.msgpack.encode(TunnelGrant(self._relay.port, secret, keys, absent))

    def remove(self, node: str) -> None:
        """Shut a node out, and tell those that had its key."""
        if node in self._members:
            partners = self._partners(node)
            self._relay.remove(self._members.pop(node).secret)
            self._tell(partners & self._members.keys(), node)

    def node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """Shut a removed board out, also if a finalizer keeps its Node or another board has taken that over."""
        if old is not None and _board(old) != _board(new):
            self._expel(old.metadata.name)
            asyncio.get_running_loop().call_later(REFUSAL_SECONDS, self._expel, old.metadata.name)

    def _expel(self, node: str) -> None:
        if node in self._members:
            self.remove(node)
            # It may be the successor by now.
            self._notify(node)

    def _put(self, node: str, key: bytes, wanted: frozenset[str]) -> None:
        before = self._partners(node)
        known = self._members.get(node)
        if known is not None and known.key == key:
            self._members[node] = known._replace(wanted=wanted)
            self._tell((before ^ self._partners(node)) | (wanted - known.wanted), node)
            return
        if known is not None:
            self._relay.remove(known.secret)
        self._members[node] = member = _Member(key, secrets.token_bytes(16), wanted)
        self._relay.add(member.secret, key)
        self._tell(before | wanted, node)

    def _partners(self, node: str) -> set[str]:
        wanting = {name for name, each in self._members.items() if node in each.wanted}
        return wanting | self._members[node].wanted if node in self._members else wanting

    def _tell(self, nodes: Iterable[str], cause: str) -> None:
        bucket = self._notices.setdefault(cause, TokenBucket(5, 2 * MAX_WANTED))
        for node in nodes:
            if self._is_connected(node) and bucket.take(time.monotonic()):
                self._notify(node)


def _board(node: core_v1.Node | None) -> str | None:
    return (
        None
        if node is None or node.metadata.deletion_timestamp
        else board_identity(node.metadata.annotations)
    )

"""Exchanges WireGuard keys between nodes at different locations.

It also grants these nodes access to the relay that forwards their WireGuard packets. The state is kept only
in memory. After the server restarts, the nodes repeat their requests.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

import msgspec

from edgekube.api.edge.board_annotations import board_identity
from edgekube.api.errors import Forbidden
from edgekube.api.types import core_v1
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.lib.rate_limit import TokenBucket
from edgekube.protocol.tunnel_messages import MAX_WANTED, TunnelGrant, TunnelRequest

REVOCATION_SECONDS = 15.0
"""The time within which all brokers reject a node whose Node object was deleted.

Until then, the node can still send requests.
"""


class TunnelRelay(Protocol):
    """A relay that forwards WireGuard packets between authorized nodes on the UDP port `port`."""

    port: int

    def add(self, secret: bytes, public_key: bytes) -> None:
        """Allow a node to use the WireGuard relay, given the node's relay secret and public key."""
        ...

    def remove(self, secret: bytes) -> None:
        """Revoke a node's access to the WireGuard relay. `secret` identifies the node to the relay."""
        ...


class _TunnelNode(NamedTuple):
    key: bytes
    secret: bytes
    wanted: frozenset[str]


class TunnelDirectory:
    """Tracks the WireGuard key of each node with an open tunnel, and the peers that it requests.

    Args:
        relay: The relay that forwards WireGuard packets between nodes.
        is_connected: Returns whether a node is connected to the MQTT broker.
        notify: Makes a node repeat its tunnel request, so that the node receives its peers' current keys.
    """

    def __init__(
        self, relay: TunnelRelay, *, is_connected: Callable[[str], bool], notify: Callable[[str], None]
    ) -> None:
        self._relay = relay
        self._is_connected = is_connected
        self._notify = notify
        self._tunnel_nodes: dict[str, _TunnelNode] = {}
        self._outdated: set[str] = set()
        """The nodes that have not repeated their request since their peers changed."""
        self._notification_limits: dict[str, TokenBucket] = {}
        """For each node, a rate limit on the notifications that it causes, because they cost other nodes
        traffic.
        """

    async def handle(self, node: str, body: bytes) -> bytes:
        """Handle a node's request for WireGuard tunnels to other nodes.

        Returns:
            An encoded TunnelGrant, which holds the peers' public keys and the node's access to the relay.
        """
        request = decode_msgpack(body, TunnelRequest)
        if any(each.key == request.public_key and name != node for name, each in self._tunnel_nodes.items()):
            raise Forbidden("the WireGuard public key belongs to another node")
        for name in [name for name in self._peers_of(node) if not self._is_connected(name)]:
            self.remove(name)
        requested_peers = frozenset(filter(self._is_connected, request.wanted)) - {node}
        absent = tuple(name for name in request.wanted if name not in requested_peers)
        self._outdated.discard(node)
        responsive = tuple(self._peers_of(node) - self._outdated)
        self._put(node, request.public_key, requested_peers)
        peers = self._peers_of(node)
        if not peers:
            self.remove(node)
        keys = {name: self._tunnel_nodes[name].key for name in peers if name in self._tunnel_nodes}
        secret = self._tunnel_nodes[node].secret if peers else b""
        return msgspec.msgpack.encode(TunnelGrant(self._relay.port, secret, keys, absent, responsive))

    def remove(self, node: str) -> None:
        """Revoke a node's access to the WireGuard relay, and notify the peers that have its key."""
        if node in self._tunnel_nodes:
            peers = self._peers_of(node)
            self._relay.remove(self._tunnel_nodes.pop(node).secret)
            self._notify_peers(peers & self._tunnel_nodes.keys(), node)

    def node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """Revoke a node's access to the WireGuard relay when the node is removed from the cluster.

        A node also counts as removed if only a finalizer keeps its Node object, or if another machine has
        taken over the Node object.
        """
        if old is not None and _board(old) != _board(new):
            self._revoke(old.metadata.name)
            asyncio.get_running_loop().call_later(REVOCATION_SECONDS, self._revoke, old.metadata.name)

    def _revoke(self, node: str) -> None:
        if node in self._tunnel_nodes:
            self.remove(node)
            # A replacement board may be using the name by now, and it must request access again.
            self._notify(node)

    def _put(self, node: str, key: bytes, requested_peers: frozenset[str]) -> None:
        previous_peers = self._peers_of(node)
        existing = self._tunnel_nodes.get(node)
        if existing is not None and existing.key == key:
            self._tunnel_nodes[node] = existing._replace(wanted=requested_peers)
            self._notify_peers(
                (previous_peers ^ self._peers_of(node)) | (requested_peers - existing.wanted), node
            )
            return
        if existing is not None:
            self._relay.remove(existing.secret)
        self._tunnel_nodes[node] = member = _TunnelNode(key, secrets.token_bytes(16), requested_peers)
        self._relay.add(member.secret, key)
        self._notify_peers(previous_peers | requested_peers, node)

    def _peers_of(self, node: str) -> set[str]:
        wanting = {name for name, each in self._tunnel_nodes.items() if node in each.wanted}
        return wanting | self._tunnel_nodes[node].wanted if node in self._tunnel_nodes else wanting

    def _notify_peers(self, nodes: Iterable[str], cause: str) -> None:
        bucket = self._notification_limits.setdefault(cause, TokenBucket(5, 2 * MAX_WANTED))
        for node in nodes:
            self._outdated.add(node)
            if self._is_connected(node) and bucket.take(time.monotonic()):
                self._notify(node)


def _board(node: core_v1.Node | None) -> str | None:
    return (
        None
        if node is None or node.metadata.deletion_timestamp
        else board_identity(node.metadata.annotations)
    )

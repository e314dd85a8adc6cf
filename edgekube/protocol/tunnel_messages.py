"""Defines the messages that set up a WireGuard tunnel between nodes in different locations.

The messages are exchanged between a node and the server.
"""

from typing import Annotated

import msgspec

TUNNEL_REQUEST = "tunnel"
"""The subject of a REQUEST whose body is a TunnelRequest. The reply is a TunnelGrant."""
MAX_WANTED = 1024
"""The maximum number of peers in one TunnelRequest."""
PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class TunnelRequest(msgspec.Struct, array_like=True, frozen=True):
    """A node's WireGuard public key, and the names of all nodes that it needs to send packets to."""

    public_key: PublicKey
    wanted: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=253)], ...], msgspec.Meta(max_length=MAX_WANTED)
    ]


class TunnelGrant(msgspec.Struct, array_like=True, frozen=True):
    """The server's reply to a node's request to set up a WireGuard tunnel to other nodes.

    `port` is the UDP port of the relay that forwards the tunnel's packets. `secret` is the node's secret for
    that relay. It is empty if the node has no peers and needs no tunnel.
    """

    port: int
    secret: bytes
    keys: dict[str, PublicKey]
    """The public keys of the nodes that this node requested, and of those that requested this node."""
    absent: tuple[str, ...]
    """The requested nodes that are not connected."""
    responsive: tuple[str, ...]
    """The peers before this request that have responded to their last TunnelChanged message.

    This proves that they run. A node that has lost power can count as connected for two more minutes.
    """


class TunnelChanged(msgspec.Struct, array_like=True, frozen=True):
    """An empty message that makes a node request its WireGuard tunnel settings again.

    The server sends it when those settings, such as the peers' WireGuard keys, have changed.
    """

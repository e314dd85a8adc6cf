"""Defines the messages with which nodes and the hub set up the WireGuard tunnel between sites."""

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
    """The hub's reply to a TunnelRequest, with the relay's UDP port and the node's relay secret.

    An empty secret means that the node has no peers and does not need its tunnel.
    """

    port: int
    secret: bytes
    keys: dict[str, PublicKey]
    """The public keys of the nodes that this node requested, and of those that requested this node."""
    absent: tuple[str, ...]
    """The requested nodes that are not connected."""


class TunnelChanged(msgspec.Struct, array_like=True, frozen=True):
    """The empty body of TUNNEL_CHANGED, which makes a node repeat its TunnelRequest."""

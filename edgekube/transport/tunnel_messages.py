"""What nodes and hub say to each other about the tunnel between sites."""

from typing import Annotated

import msgspec

TUNNEL_REQUEST = "tunnel"
"""Subject of a REQUEST with a TunnelRequest; answered with a TunnelGrant."""
MAX_WANTED = 1024
PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class TunnelRequest(msgspec.Struct, array_like=True, frozen=True):
    """A node's WireGuard key, and all nodes that it has packets for."""

    public_key: PublicKey
    wanted: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=253)], ...], msgspec.Meta(max_length=MAX_WANTED)
    ]


class TunnelGrant(msgspec.Struct, array_like=True, frozen=True):
    """The relay's UDP port and the node's secret for it; b"": nobody needs this node's tunnel."""

    port: int
    secret: bytes
    keys: dict[str, PublicKey]
    """Of the nodes that it wants, or that want it."""
    absent: tuple[str, ...]
    """Wanted nodes that are not connected."""


class TunnelChanged(msgspec.Struct, array_like=True, frozen=True):
    """Body of TUNNEL_CHANGED."""

"""What a board and a server say to each other when it joins, as JSON."""

from typing import Annotated

import msgspec

from edgekube.config.membership import ClusterFacts


class JoinRequest(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A board's application: a PEM certificate request for `system:node:<name>`, signed with its key."""

    csr: Annotated[str, msgspec.Meta(max_length=2048)]
    model: str = ""
    token: str = ""
    """`<id>.<secret>` of a join token; only over HTTPS, to a server with the token's CA."""
    needs_pin: bool = False
    """Whether the board sees several clusters and does not know which is its own."""
    certificate_end: float | None = None
    """Of a member, Unix seconds: the server judges it, since a board that lay in a drawer does not know the date."""


class JoinPending(msgspec.Struct, frozen=True, tag="pending"):
    """The request waits for a person; the board makes the short code from `nonce`."""

    nonce: str
    message: str


class JoinAnswer(msgspec.Struct, frozen=True, rename="camel", tag="joined"):
    """The node's name, its certificates for API servers and brokers, the brokers' CA (PEM), and the cluster's facts."""

    node_name: str
    certificates: str
    """Empty for a member whose own are still valid."""
    broker_authority: str
    facts: ClusterFacts
    nonce: str = ""
    pin_proof: str = ""

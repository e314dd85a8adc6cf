"""Define the JSON messages that a node and a server exchange when the node joins."""

from typing import Annotated

import msgspec

from edgekube.config.membership import ClusterFacts


class JoinRequest(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A node's request to join the cluster.

    `csr` is a PEM certificate signing request for `system:node:<name>`, signed with the node's key.
    """

    csr: Annotated[str, msgspec.Meta(max_length=2048)]
    model: str = ""
    token: str = ""
    """The `<id>.<secret>` part of a join token.

    It is sent only over HTTPS, and only to a server whose CA matches the token.
    """
    needs_pin: bool = False
    """Whether the node has found several clusters and needs a PIN to identify the right one."""
    certificate_end: float | None = None
    """The expiration time of the certificate of a node that has already joined, in Unix seconds.

    It is 0 if the certificate is lost. The server decides whether it has expired, because a node that
    was powered off may have a wrong clock.
    """
    certificate: Annotated[str, msgspec.Meta(max_length=2048)] = ""
    """The PEM broker certificate of a node that has already joined. It is replaced after a CA rotation."""
    token_authority: str = ""
    """The CA hash in the join token. It shows whether the token is older than a CA rotation."""


class JoinPending(msgspec.Struct, frozen=True, tag="pending"):
    """The server's response while a join request waits for an administrator's approval.

    From `nonce`, the node derives the short verification code that it shows to the user.
    """

    nonce: str
    message: str
    authority: str = ""
    """The hash of the current server CA. The verification code depends on it."""
    existing_node: Annotated[str, msgspec.Meta(pattern=r"^([a-z0-9][a-z0-9.-]{0,252})?\Z")] = ""
    """The Node that already has this machine's name or serial number. It becomes part of a shell command."""


class JoinAnswer(msgspec.Struct, frozen=True, rename="camel", tag="joined"):
    """The server's response to an approved join request.

    It contains the node's name, its client certificates for the API servers and the brokers, the brokers' CA
    certificate (all PEM), and the cluster settings.
    """

    node_name: str
    certificates: str
    """The node's new certificates, or "" if it has already joined and its certificates are still valid."""
    broker_authority: str
    facts: ClusterFacts
    authorities: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    """The PEM certificate of the current server CA, followed by those that CA rotations have replaced."""
    nonce: str = ""
    pin_proof: str = ""

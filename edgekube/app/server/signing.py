"""Signers for the certificates API: issue certificates by the cluster's CAs."""

import base64
from collections.abc import Sequence
from datetime import UTC, datetime

from edgekube.api.edge.boards import KEY_ANNOTATION, board_identity
from edgekube.api.errors import Forbidden
from edgekube.api.types import core_v1
from edgekube.controllers.context import SignBoard, SignCertificate
from edgekube.hub.requests.certificates import SignCertificate as RenewCertificate
from edgekube.lib import pki
from edgekube.security.credentials import Authorities

NODES = "system:nodes"
USER_PREFIX = "system:node:"


def signer(authority: pki.KeyPair) -> SignCertificate:
    """Return what signs with `authority`."""

    def sign(request: str, usages: Sequence[str], seconds: float) -> bytes:
        return pki.sign_as_requested(
            authority, request, usages=usages, now=datetime.now(UTC), seconds=seconds
        )

    return sign


def board_signer(authorities: Authorities) -> SignBoard:
    """
    Return what signs a board's certificates: first the API's, then the brokers'.

    Both carry the board's identity, at the broker as name and as serial number: by that it is revoked, with all that
    were renewed.
    """

    def sign(name: str, identity: str, request: bytes) -> bytes:
        now = datetime.now(UTC)
        client = pki.Subject(name=identity)
        user = pki.Subject(name=f"{USER_PREFIX}{name}", organizations=(NODES,), uid=identity)
        return pki.sign_request(authorities.client, request, user, now) + pki.sign_request(
            authorities.broker, request, client, now, serial_number=int(identity, 16)
        )

    return sign


def board_renewer(authorities: Authorities) -> RenewCertificate:
    """Return what signs new certificates of a board that has a Node, for the key it joined with."""
    sign = board_signer(authorities)

    def renew(node: core_v1.Node, request: bytes) -> bytes:
        meta = node.metadata
        asked = pki.parse_request(base64.b64encode(request).decode())
        if asked is None or not asked.key or asked.key != meta.annotations.get(KEY_ANNOTATION):
            raise Forbidden(f"the request is not signed with the key that node {meta.name} joined with")
        return sign(meta.name, board_identity(meta.annotations), request)

    return renew

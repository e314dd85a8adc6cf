"""Create the functions that sign certificate requests with the cluster's CAs."""

import asyncio
import base64
import logging
from collections.abc import Sequence
from datetime import UTC, datetime

from edgekube.api.edge.board_annotations import EXPIRY_ANNOTATION, KEY_ANNOTATION, board_identity
from edgekube.api.errors import Forbidden, StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.server.controllers.certificates.signers import expiry_of
from edgekube.server.controllers.context import SignBoard, SignCertificate
from edgekube.server.hub.requests.certificates import SignCertificate as RenewCertificate
from edgekube.server.security.credentials import Authorities

log = logging.getLogger(__name__)

NODES = "system:nodes"
USER_PREFIX = "system:node:"


def signer(authority: pki.KeyPair) -> SignCertificate:
    """Return a function that signs certificate requests with the CA `authority`."""

    def sign(request: str, usages: Sequence[str], seconds: float) -> bytes:
        return pki.sign_as_requested(
            authority, request, usages=usages, now=datetime.now(UTC), seconds=seconds
        )

    return sign


def board_signer(authorities: Authorities) -> SignBoard:
    """Return a function that issues a node's certificates for the API server and MQTT broker.

    Both certificates contain the board's unique hexadecimal ID. The certificate for the MQTT broker uses this
    ID as its common name and its serial number. One entry in the revocation list therefore covers that
    certificate and all of its renewals.
    """

    def sign(name: str, identity: str, request: bytes) -> bytes:
        now = datetime.now(UTC)
        client = pki.Subject(name=identity)
        user = pki.Subject(name=f"{USER_PREFIX}{name}", organizations=(NODES,), uid=identity)
        return pki.sign_request(authorities.client, request, user, now) + pki.sign_request(
            authorities.broker, request, client, now, serial_number=int(identity, 16)
        )

    return sign


def board_renewer(authorities: Authorities, client: Client) -> RenewCertificate:
    """Return a function that renews the certificates of a registered node.

    The function rejects a request unless it is signed with the key that the node joined with. It uses
    `client` to record the new expiration time in the Node.
    """
    sign = board_signer(authorities)

    def issue(node: core_v1.Node, request: bytes) -> bytes:
        meta = node.metadata
        parsed = pki.parse_request(base64.b64encode(request).decode())
        if parsed is None or not parsed.key or parsed.key != meta.annotations.get(KEY_ANNOTATION):
            raise Forbidden(
                f"the certificate request is not signed with the key that node {meta.name} joined with"
            )
        return sign(meta.name, board_identity(meta.annotations), request)

    async def renew(node: core_v1.Node, request: bytes) -> bytes:
        certificates = await asyncio.to_thread(issue, node, request)
        meta = {"uid": node.metadata.uid, "annotations": {EXPIRY_ANNOTATION: expiry_of(certificates)}}
        try:
            await client.patch(core.NODES, key_of(node), {"metadata": meta})
        except StatusError as error:
            # The write can need an admission webhook whose own node is waiting for these certificates.
            log.warning(
                "cannot record when the certificates of node %s expire: %s", node.metadata.name, error
            )
        return certificates

    return renew

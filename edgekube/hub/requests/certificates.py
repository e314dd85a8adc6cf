"""Renews the client certificate of a node when the node requests it."""

import logging
from collections.abc import Callable

from edgekube.api.errors import Forbidden
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.control.informer import Informers

log = logging.getLogger(__name__)

SignCertificate = Callable[[core_v1.Node, bytes], bytes]
"""A function that signs a PEM certificate signing request for a Node and returns the certificate.

It raises EdgekubeError if the request is not for the node's own key.
"""


def refuse_to_sign(node: core_v1.Node, _request: bytes) -> bytes:
    """Raise Forbidden. This function is the certificate signer if no CA is configured."""
    raise Forbidden(
        f"cannot sign a certificate for {node.metadata.name}: this server has no certificate authority"
    )


class CertificateHandler:
    """Handles certificate renewal requests.

    The broker has already authenticated the node by its current certificate.
    """

    def __init__(self, sign: SignCertificate, informers: Informers) -> None:
        self._sign = sign
        self._nodes = informers.of(core.NODES)

    async def handle(self, node: str, request: bytes) -> bytes:
        """Sign the node's certificate signing request, and return the new certificate.

        Raises:
            Forbidden: The Node has been deleted.
        """
        node_object = self._nodes.get(Key("", node))
        if node_object is None:
            raise Forbidden(f"cannot renew the certificate of node {node}: its Node object does not exist")
        certificate = self._sign(node_object, request)
        log.info("issued a new certificate to node %s", node)
        return certificate

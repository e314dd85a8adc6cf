"""Renews the client certificate of a node when the node requests it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from edgekube.api.errors import Forbidden, TooManyRequests
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket

log = logging.getLogger(__name__)

SignCertificate = Callable[[core_v1.Node, bytes], Awaitable[bytes]]
"""A function that signs a PEM certificate signing request for a Node and returns the certificate.

It raises EdgekubeError if the request is not for the node's own key.
"""


async def refuse_to_sign(node: core_v1.Node, _request: bytes) -> bytes:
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
        self._limit = SourceBuckets(TokenBucket(1 / 600, 10))
        """The rate limit for each node, because every renewal writes the Node to flash."""

    async def handle(self, node: str, request: bytes) -> bytes:
        """Sign the node's certificate signing request, and return the new certificate.

        Raises:
            Forbidden: The Node has been deleted.
            TooManyRequests: The node renews its certificates too often.
        """
        node_object = self._nodes.get(Key("", node))
        if node_object is None:
            raise Forbidden(f"cannot renew the certificate of node {node}: its Node object does not exist")
        if not self._limit.take(node, asyncio.get_running_loop().time()):
            raise TooManyRequests(f"node {node} renews its certificates too often. Try again in ten minutes")
        certificate = await self._sign(node_object, request)
        log.info("issued a new certificate to node %s", node)
        return certificate

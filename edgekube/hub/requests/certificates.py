"""Renews nodes' certificates at their request, before the old ones expire."""

import logging
from collections.abc import Callable

from edgekube.api.errors import Forbidden
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.control.informer import Informers

log = logging.getLogger(__name__)

SignCertificate = Callable[[core_v1.Node, bytes], bytes]
"""Signs a PEM certificate request of a Node's board in that Node's name; raises EdgekubeError for another key's."""


def refuse_to_sign(node: core_v1.Node, _request: bytes) -> bytes:
    """Sign nothing: this hub has no authority."""
    raise Forbidden(f"nobody here signs a certificate for {node.metadata.name}")


class CertificateHandler:
    """Answers certificate requests; the broker has authenticated the node by its current certificate."""

    def __init__(self, sign: SignCertificate, informers: Informers) -> None:
        self._sign = sign
        self._nodes = informers.of(core.NODES)

    async def handle(self, node: str, request: bytes) -> bytes:
        """Return the certificate; raises Forbidden when somebody deleted the node."""
        found = self._nodes.get(Key("", node))
        if found is None:
            raise Forbidden(f"there is no node {node}")
        certificate = self._sign(found, request)
        log.info("issued a new certificate to node %s", node)
        return certificate

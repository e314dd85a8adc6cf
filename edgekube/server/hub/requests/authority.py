"""Records which nodes have switched to the current CAs after a rotation."""

from edgekube.api.edge.board_annotations import AUTHORITY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.server.hub.node_clients import NodeClients


class AuthorityHandler:
    """Handles the request with which a node reports its server CA after each resync.

    Args:
        authority: The hash of this server's current server CA.
        informers: The informers from which Nodes are read.
        clients: Returns the API client of a node.
    """

    def __init__(self, authority: str, informers: Informers, *, clients: NodeClients) -> None:
        self._authority = authority
        self._nodes = informers.of(NODES)
        self._clients = clients

    async def handle(self, node: str, request: bytes) -> bytes:
        """Annotate the Node if it trusts the current CA, and return the hash of that CA."""
        current = self._authority.encode()
        stored = self._nodes.get(Key("", node))
        if (
            request == current
            and stored
            and stored.metadata.annotations.get(AUTHORITY_ANNOTATION) != self._authority
        ):
            patch = {"metadata": {"annotations": {AUTHORITY_ANNOTATION: self._authority}}}
            await self._clients(node).patch(NODES, Key("", node), patch)
        return current

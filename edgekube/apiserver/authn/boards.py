"""Certificates of nodes: good while the Node that the board joined as exists."""

from edgekube.api.edge.boards import board_identity
from edgekube.api.errors import Unauthorized
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.authn.certificates import certified_user
from edgekube.apiserver.base.admission import ObjectReader
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import NODES as NODES_GROUP
from edgekube.apiserver.node.identity import PREFIX


class BoardAuthenticator:
    """Reads the user from a node's certificate; to be asked before the one for all certificates."""

    def __init__(self, objects: ObjectReader) -> None:
        self._objects = objects

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the node's user, None for who is no node; raises Unauthorized for a board that was removed."""
        user = certified_user(credentials)
        if user is None or not (user.name.startswith(PREFIX) or NODES_GROUP in user.groups):
            return None
        node = await self._objects.find_shared(NODES, Key("", user.name.removeprefix(PREFIX)))
        meta = node["metadata"] if node is not None else {}
        # A finalizer keeps the object, not the board's rights.
        notes = None if meta.get("deletionTimestamp") else meta.get("annotations")
        if not user.uid or user.uid != board_identity(notes or {}):
            raise Unauthorized("Unauthorized")
        return user

"""Requests ServiceAccount tokens on behalf of nodes.

The API server issues a token only for a pod that runs on the requesting node (KEP-1205).
"""

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import authentication_v1
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.protocol.wire import Token, TokenRequest
from edgekube.server.hub.node_clients import NodeClients


class TokenHandler:
    """Handles the requests of nodes for ServiceAccount tokens."""

    def __init__(self, clients: NodeClients) -> None:
        self._clients = clients

    async def handle(self, node: str, request: bytes) -> bytes:
        """Issue a ServiceAccount token for a node's TokenRequest, and return the encoded Token.

        Raises:
            Forbidden: The node is not allowed to request this token.
        """
        token_request = decode_msgpack(request, TokenRequest)
        body = authentication_v1.TokenRequest(
            spec=authentication_v1.TokenRequestSpec(
                audiences=(token_request.audience,) if token_request.audience else (),
                expiration_seconds=token_request.expiration_seconds or None,
                bound_object_ref=authentication_v1.BoundObjectReference(
                    api_version="v1", kind="Pod", name=token_request.pod, uid=token_request.uid
                ),
            )
        )
        key = Key(token_request.namespace, token_request.name)
        raw = await self._clients(node).post(core.SERVICE_ACCOUNTS, key, "token", body)
        status = msgspec.json.decode(raw, type=authentication_v1.TokenRequest).status
        return msgspec.msgpack.encode(Token(status.token, status.expiration_timestamp))

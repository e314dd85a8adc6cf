"""Requests ServiceAccount tokens for nodes; the API allows only those of pods that run there (KEP-1205)."""

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import authentication_v1
from edgekube.hub.node_clients import NodeClients
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.transport.wire import Token, TokenRequest


class TokenHandler:
    """Answers token requests of nodes."""

    def __init__(self, clients: NodeClients) -> None:
        self._clients = clients

    async def handle(self, node: str, request: bytes) -> bytes:
        """Return the Token that a TokenRequest asks for; raises Forbidden."""
        asked = decode_msgpack(request, TokenRequest)
        body = authentication_v1.TokenRequest(
            spec=authentication_v1.TokenRequestSpec(
                audiences=(asked.audience,) if asked.audience else (),
                expiration_seconds=asked.expiration_seconds or None,
                bound_object_ref=authentication_v1.BoundObjectReference(
                    api_version="v1", kind="Pod", name=asked.pod, uid=asked.uid
                ),
            )
        )
        key = Key(asked.namespace, asked.name)
        raw = await self._clients(node).post(core.SERVICE_ACCOUNTS, key, "token", body)
        status = msgspec.json.decode(raw, type=authentication_v1.TokenRequest).status
        return msgspec.msgpack.encode(Token(status.token, status.expiration_timestamp))

"""
Tokens by which servers join, and get every key of the cluster.

They look like a node's and are listed, deleted and cleaned up as those. But their Secret holds only an HMAC under
a key of the servers: who may read or write Secrets in kube-system can neither learn nor make one.
"""

import base64
import hmac
from datetime import timedelta
from typing import Annotated

import msgspec

from edgekube.api.edge.join_tokens import SECRET_TYPE
from edgekube.api.errors import Forbidden, NotFound
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.lib.clock import format_time, parse_datetime, utcnow
from edgekube.security.join_tokens import InvalidToken, JoinToken

PROOF = "server-token-hmac"
HINT = "make one on a server: edgekube token create --role server"


class ServerTokenRequest(msgspec.Struct, frozen=True):
    """How many seconds a token is valid (0: for ever), and what it is for."""

    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e10)]
    description: str = ""


class ServerTokens:
    """Makes and checks server tokens; `authority` is the CA of API servers."""

    def __init__(self, client: Client, authority: pki.KeyPair) -> None:
        self._client = client
        self._authority = authority

    async def create(self, request: ServerTokenRequest) -> str:
        """Return a new token; raises StatusError."""
        token = JoinToken.new(pki.fingerprint(self._authority.certificate))
        end = format_time(utcnow() + timedelta(seconds=request.seconds)) if request.seconds else ""
        data = {
            "token-id": token.id,
            "description": f"for servers: {request.description}",
            "expiration": end,
            PROOF: self._proof(token, end),
        }
        meta = meta_v1.ObjectMeta(namespace=token.key.namespace, name=token.key.name)
        await self._client.create(
            SECRETS,
            core_v1.Secret(
                metadata=meta,
                type=SECRET_TYPE,
                string_data={name: value for name, value in data.items() if value},
            ),
        )
        return str(token)

    async def check(self, text: str) -> None:
        """Raise Forbidden unless the text is a valid server token."""
        refusal = Forbidden(f"the token is a node's, or is expired, deleted or wrong; {HINT}")
        try:
            token = JoinToken.parse(text)
            data = (await self._client.get(SECRETS, token.key)).data
        except (InvalidToken, NotFound) as error:
            raise refusal from error
        end = base64.b64decode(data.get("expiration", "")).decode(errors="replace")
        if not hmac.compare_digest(base64.b64decode(data.get(PROOF, "")), self._proof(token, end).encode()):
            raise refusal
        if end and parse_datetime(end) <= utcnow():
            raise Forbidden(f"the token expired on {end}; {HINT}")

    def _proof(self, token: JoinToken, end: str) -> str:
        return hmac.new(
            self._authority.key, f"server token {token.bearer} {end}".encode(), "sha256"
        ).hexdigest()

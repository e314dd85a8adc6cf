"""Create and verify the tokens with which additional servers join.

A joining server receives every key of the cluster, so these tokens need more protection than node tokens.
They have the same format, and are listed, deleted and cleaned up in the same way. However, their Secret
contains only an HMAC, computed with a key that only servers have. A user who can read or write Secrets in
kube-system can therefore neither obtain nor forge a server token.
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

HMAC_FIELD = "server-token-hmac"
HINT = "create one on a server: edgekube token create --role server"


class ServerTokenRequest(msgspec.Struct, frozen=True):
    """A request for a token with which an additional server can join the control plane.

    `seconds` is the token's lifetime, and 0 means that the token never expires.
    """

    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e10)]
    description: str = ""


class ServerTokens:
    """Creates and verifies the tokens with which additional servers join the control plane.

    `authority` is the CA of the API servers.
    """

    def __init__(self, client: Client, authority: pki.KeyPair) -> None:
        self._client = client
        self._authority = authority

    async def create(self, request: ServerTokenRequest) -> str:
        """Create a server token, store its Secret and return the token.

        Raises:
            StatusError: The Secret cannot be created.
        """
        token = JoinToken.new(pki.fingerprint(self._authority.certificate))
        expiration = format_time(utcnow() + timedelta(seconds=request.seconds)) if request.seconds else ""
        data = {
            "token-id": token.id,
            "description": f"for servers: {request.description}",
            "expiration": expiration,
            HMAC_FIELD: self._proof(token, expiration),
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

    async def check(self, text: str) -> str:
        """Return the ID of a valid, unexpired token for joining as a server. Otherwise, raise Forbidden."""
        refusal = Forbidden(
            "the join token is not valid for a server: it is a node token, or is expired, deleted "
            f"or wrong; {HINT}"
        )
        try:
            token = JoinToken.parse(text)
            data = (await self._client.get(SECRETS, token.key)).data
        except (InvalidToken, NotFound) as error:
            raise refusal from error
        expiration = base64.b64decode(data.get("expiration", "")).decode(errors="replace")
        if not hmac.compare_digest(
            base64.b64decode(data.get(HMAC_FIELD, "")), self._proof(token, expiration).encode()
        ):
            raise refusal
        if expiration and parse_datetime(expiration) <= utcnow():
            raise Forbidden(f"the token expired on {expiration}, so this server cannot join with it; {HINT}")
        return token.id

    def _proof(self, token: JoinToken, expiration: str) -> str:
        return hmac.new(
            self._authority.key, f"server token {token.bearer} {expiration}".encode(), "sha256"
        ).hexdigest()

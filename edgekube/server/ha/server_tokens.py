"""Create and verify the tokens with which additional servers join.

A joining server receives every key of the cluster, so these tokens need more protection than node tokens.
They have the same format, and are listed, deleted and cleaned up in the same way. However, their Secret
contains only an HMAC, computed with a key that only servers have. A user who can read or write Secrets in
kube-system can therefore neither obtain nor forge a server token.

By default, a token lasts 15 minutes and admits one server. A use is written to the Secret before any key is
sent. The write names the Secret's resourceVersion, so two servers cannot both accept the last use. The HMAC
also covers the uses, so editing the Secret invalidates the token.
"""

import hashlib
import hmac
import logging
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated

import msgspec

from edgekube.api.edge.join_tokens import LABEL, SECRET_TYPE, SERVER_TOKEN_SECONDS, USED_BY, USES, TokenTerms
from edgekube.api.errors import Conflict, Forbidden, NotFound, ServiceUnavailable
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.typed import Client
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.lib import pki
from edgekube.lib.clock import format_time, parse_time
from edgekube.server.controllers.certificates.join_requests import find_token
from edgekube.server.ha.joining import ServerJoinRequest
from edgekube.server.security.revocations import TOKEN_FIELDS

log = logging.getLogger(__name__)

HMAC_FIELD = "server-token-hmac"
SERVERS_FIELD = "servers"
"""The names and addresses of the servers that have used a token, separated by commas."""
SIGNED_FIELDS = ("created", "expiration", USES, USED_BY, SERVERS_FIELD)
HINT = "Create a new token on a server: edgekube token add --role server"
CLOCK_SLACK_SECONDS = 300
"""The time by which a server's clock may be behind the clock of the server that created a token."""
MAX_USES = 10


class ServerTokenRequest(msgspec.Struct, frozen=True):
    """A request for a token with which additional servers can join the control plane.

    `seconds` is the token's lifetime, and `uses` is the number of servers that it admits.
    """

    seconds: Annotated[float, msgspec.Meta(gt=0, le=1e10)] = SERVER_TOKEN_SECONDS
    description: str = ""
    uses: Annotated[int, msgspec.Meta(ge=1, le=MAX_USES)] = 1


class ServerTokens:
    """Creates, verifies and redeems the tokens with which additional servers join the control plane.

    `authority` is the CA of the API servers. Events are written only while `run` is running.
    """

    def __init__(self, client: Client, authority: pki.KeyPair) -> None:
        self._client = client
        self._authority = authority
        self._broadcaster = EventBroadcaster(client, time.time)
        self._events = self._broadcaster.recorder("server-tokens")

    async def run(self) -> None:
        """Write the events about the use of tokens until canceled."""
        await self._broadcaster.run()

    async def create(self, request: ServerTokenRequest) -> str:
        """Create a server token, store its Secret and return the token.

        Raises:
            StatusError: The Secret cannot be created.
        """
        token = JoinToken.new(pki.fingerprint(self._authority.certificate))
        now = time.time()
        fields = {
            "token-id": token.id,
            "description": f"for servers: {request.description}",
            "created": format_time(now),
            "expiration": format_time(now + request.seconds),
            USES: str(request.uses),
        }
        # The label keeps the Secret after it has expired, as a record of the servers that used the token.
        meta = meta_v1.ObjectMeta(namespace=token.key.namespace, name=token.key.name, labels={LABEL: "true"})
        data = {**fields, HMAC_FIELD: self._proof(token, fields)}
        await self._client.create(SECRETS, core_v1.Secret(metadata=meta, type=SECRET_TYPE, string_data=data))
        return str(token)

    async def check(self, request: ServerJoinRequest, source: str) -> core_v1.Secret:
        """Return the Secret of the request's token, if the token admits the joining server.

        Args:
            source: The IP address from which the request came.

        Raises:
            Forbidden: The token is not a server token, or it was deleted, has expired or was used up.
        """
        secret = None
        with suppress(InvalidToken):
            token = JoinToken.parse(request.token)
            secret = await find_token(self._client, token.id)
        terms = TokenTerms.parse(secret.data if secret else {})
        if secret is None or not hmac.compare_digest(
            terms.fields.get(HMAC_FIELD, "").encode(), self._proof(token, terms.fields).encode()
        ):
            raise Forbidden(
                "the join token is not valid for a server: it is a node token, or is deleted or wrong. "
                + HINT
            )
        if reason := _refusal(terms, _use_id(request), now=time.time()):
            message = f"Refused the server {_describe(request, source)}, because {reason}"
            self._events.warning(secret, "ServerTokenRefused", message)
            raise Forbidden(f"this server cannot join, because {reason}. {HINT}")
        return secret

    async def redeem(self, request: ServerJoinRequest, source: str) -> None:
        """Count the joining server as a use of its token, unless the server is repeating its request.

        Raises:
            Forbidden: The token does not admit the server. See `check`.
            ServiceUnavailable: Other clients keep changing the token's Secret.
        """
        use = _use_id(request)
        for _ in range(MAX_USES + 1):
            secret = await self.check(request, source)
            terms = TokenTerms.parse(secret.data)
            if use in terms.listed(USED_BY):
                return
            changed = {
                USED_BY: ",".join((*terms.listed(USED_BY), use)),
                SERVERS_FIELD: ",".join((*terms.listed(SERVERS_FIELD), request.name, request.address)),
                "description": f"{terms.fields.get('description', '')}, used by {_describe(request, source)}",
            }
            proof = self._proof(JoinToken.parse(request.token), {**terms.fields, **changed})
            with suppress(Conflict):
                data = {**changed, HMAC_FIELD: proof}
                await self._client.update(SECRETS, msgspec.structs.replace(secret, string_data=data))
                return
        raise ServiceUnavailable("the Secret of the join token keeps changing. Try again", retry_after=1)

    async def revoke_used_by(self, server: str) -> None:
        """Delete the unexpired tokens that the server with this name or address has used.

        A removed server could otherwise repeat its request and receive all keys again.
        """
        for secret in (await self._client.list(SECRETS, fields=TOKEN_FIELDS)).items:
            terms = TokenTerms.parse(secret.data)
            is_expired = time.time() >= parse_time(terms.fields.get("expiration", ""))
            if server in terms.listed(SERVERS_FIELD) and not is_expired:
                with suppress(NotFound):
                    await self._client.delete(SECRETS, key_of(secret))

    def record_use(self, secret: core_v1.Secret, request: ServerJoinRequest, *, source: str) -> None:
        """Record in an event and in the log that the cluster's keys are sent to a joining server."""
        message = f"Sent all keys of the cluster to the server {_describe(request, source)}"
        log.info("%s: %s", secret.metadata.name, message)
        self._events.normal(secret, "ServerTokenUsed", message)

    def _proof(self, token: JoinToken, fields: Mapping[str, str]) -> str:
        signed = ["server token", token.bearer, *(fields.get(name, "") for name in SIGNED_FIELDS)]
        return hmac.new(self._authority.key, msgspec.json.encode(signed), "sha256").hexdigest()


def _refusal(terms: TokenTerms, use: str, *, now: float) -> str:
    """Return why a genuine server token does not admit the server with this `_use_id`, or ""."""
    if now >= parse_time(terms.fields["expiration"]):
        return f"the token expired on {terms.fields['expiration']}"
    # A board can boot with an old date, which would make expired tokens valid again.
    if now < parse_time(terms.fields["created"]) - CLOCK_SLACK_SECONDS:
        return (
            f"a server's clock is wrong: the token's creation time {terms.fields['created']} is in the future"
        )
    if terms.is_used_up and use not in terms.listed(USED_BY):
        return "the token was already used"
    return ""


def _use_id(request: ServerJoinRequest) -> str:
    """Return a value that is the same for two requests only if the same joining server sent both."""
    identity = [request.attempt or secrets.token_hex(16), request.name, request.address]
    return hashlib.sha256(msgspec.json.encode(identity)).hexdigest()[:32]


def _describe(request: ServerJoinRequest, source: str) -> str:
    return f"{request.name} ({request.address}) connecting from {source}"

"""
Serves boards' join requests, which come by a route of the API server or by CoAP.

What a board leaves is a request to the signer `edgekube.io/board`; who may be which Node is decided there. Asking again
is how a board learns the outcome. A replayed request gets certificates at most, which are useless without the key.
"""

import asyncio
import base64
import contextlib
import ipaddress
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import msgspec

from edgekube.api.edge import boards
from edgekube.api.edge.join_codes import printable, short_code
from edgekube.api.edge.join_tokens import TokenTerms
from edgekube.api.errors import (
    AlreadyExists,
    BadRequest,
    Conflict,
    Forbidden,
    NotFound,
    ServiceUnavailable,
    StatusError,
    TooManyRequests,
    Unauthorized,
)
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import certificates_v1 as certificates
from edgekube.api.types import meta_v1
from edgekube.apiserver.authn.tokens import BOOTSTRAP_TOKEN
from edgekube.apiserver.serving.server import PEER_HEADER
from edgekube.client.typed import Client
from edgekube.config.membership import ClusterFacts
from edgekube.controllers.certificates import signers
from edgekube.controllers.certificates.boards import Request, find_token, is_from_join, token_id
from edgekube.joining.messages import JoinAnswer, JoinPending, JoinRequest
from edgekube.joining.server.quota import NO_TOKEN, POOL_LABEL, JoinQuota
from edgekube.lib import pki
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.rate_limit import SourceRateLimit, TokenBucket

log = logging.getLogger(__name__)

USAGES = ("digital signature", "client auth")
PENDING_SECONDS = 3.0
"""Seconds a board waits for the signer before it is told to ask again."""
POLL_SECONDS = 0.05


@dataclass(frozen=True, slots=True)
class _Application:
    """A valid join request: what was sent, what its CSR says, the token whose secret it knew, and its source."""

    sent: JoinRequest
    asked: signers.CertificateRequestInfo
    token: TokenTerms | None
    address: str

    @property
    def name(self) -> str:
        return self.asked.name.removeprefix(signers.NODE)

    @property
    def key(self) -> Key:
        return Key("", f"board-{self.name}-{self.asked.key[:16]}")


def _strangers_limit() -> SourceRateLimit:
    return SourceRateLimit(each=TokenBucket(2.0, 30), total=TokenBucket(40.0, 200))


@dataclass(slots=True, kw_only=True)
class JoinHandler:
    """Creates the boards' certificate requests, and returns their certificates."""

    client_for: Callable[[str], Client]
    """Returns a client that creates requests, for a board with the join token of this id ("" for none)."""
    authority: bytes
    """The API servers' CA certificate."""
    broker_authority: bytes
    facts: ClusterFacts
    """As they are now: the server may move."""
    admitted: Callable[[str], Awaitable[None]]
    """Waits until the broker lets a Node's board in."""
    needs_token: bool = False
    """Whether new boards without a token are refused, rather than listed."""
    clock: Callable[[], float] = time.time
    _quota: JoinQuota = field(default_factory=JoinQuota)
    _strangers: SourceRateLimit = field(default_factory=_strangers_limit)
    _log_lines: TokenBucket = field(default_factory=lambda: TokenBucket(1 / 60, 10))

    async def route(self, body: bytes, headers: Mapping[str, str], _user: object) -> tuple[int, str, bytes]:
        """Answer a POST to the API server."""
        try:
            answer = await self.join(body, headers[PEER_HEADER])
        except StatusError as error:
            return error.code, "application/json", msgspec.json.encode(error.tree())
        return (
            202 if isinstance(answer, JoinPending) else 200,
            "application/json",
            msgspec.json.encode(answer),
        )

    async def join(self, body: bytes, address: str) -> JoinAnswer | JoinPending:
        """Return the answer to a JoinRequest from an IP address; raises StatusError."""
        application = await self._read(body, address)
        client = self.client_for(application.token.id if application.token else "")
        if (end := application.sent.certificate_end) is not None:
            if not await _is_member(client, application.name, application.asked.key):
                raise Forbidden(
                    f"this board was removed: it is not the node {application.name} any more. "
                    "To join anew, delete membership.json in the agent's data directory and restart the agent"
                )
            if end > self.clock():
                return JoinAnswer(application.name, "", self.broker_authority.decode(), self.facts)
        request = await self._find(client, application) or await self._create(client, application)
        self._quota.touch(request.metadata.name)
        if application.sent.needs_pin and boards.NEEDS_PIN_ANNOTATION not in request.metadata.annotations:
            patch = {"metadata": {"annotations": {boards.NEEDS_PIN_ANNOTATION: "true"}}}
            await client.patch(CERTIFICATE_SIGNING_REQUESTS, application.key, patch)
        return await self._answer(await _reviewed(client, request))

    async def _read(self, body: bytes, address: str) -> _Application:
        try:
            sent = decode_json(body, JoinRequest)
        except MalformedData as error:
            raise BadRequest(f"join request: {error}") from error
        token = await self._token(sent.token, address) if sent.token else None
        is_stranger = token is None or token.exhaustion(self.clock()) is not None
        if is_stranger and not self._strangers.take(address, asyncio.get_running_loop().time()):
            raise TooManyRequests("too many join requests", retry_after=5)
        asked = await asyncio.to_thread(signers.parse_request, _encoded(sent))
        wrong = signers.check_board(asked, frozenset(USAGES)) if asked else "not a PEM certificate request"
        if asked is None or wrong:
            raise BadRequest(f"join request: csr: {wrong}")
        return _Application(sent, asked, token, address)

    async def _token(self, bearer: str, address: str) -> TokenTerms:
        """Return the terms of a token, also of one that has expired; raises Unauthorized."""
        match = BOOTSTRAP_TOKEN.fullmatch(bearer)
        if match is None:
            raise BadRequest("join request: token: not <6 characters>.<16 characters>")
        secret = await find_token(self.client_for(""), match[1])
        if secret is not None and (terms := TokenTerms.parse(secret.data)).matches(bearer):
            return terms
        if self._log_lines.take(asyncio.get_running_loop().time()):
            log.warning("a board at %s brought the unknown join token %s", address, match[1])
        raise Unauthorized(
            f"join token {match[1]} is unknown: it was deleted or mistyped. Make another: edgekube token create"
        )

    async def _find(self, client: Client, application: _Application) -> Request | None:
        """Return the board's request; one that leads nowhere any more is deleted."""
        try:
            found = await client.get(CERTIFICATE_SIGNING_REQUESTS, application.key)
        except NotFound:
            return None
        state = signers.request_state(found.status)
        if not is_from_join(found):
            is_current = False
        elif found.metadata.annotations.get(boards.KEY_ANNOTATION) != application.asked.key:
            raise Conflict(f"the request {application.key.name} is another key's")
        elif state == "Issued":
            made = base64.b64decode(found.status.certificate)
            is_valid = pki.not_after(made).timestamp() > self.clock()
            is_current = is_valid and await _is_member(client, _node_of(made), application.asked.key)
        elif state == "Pending" and (token := application.token) is not None:
            is_current = token.id == token_id(found) or token.exhaustion(self.clock()) is not None
        else:
            is_current = state != "Failed"
        if is_current:
            return found
        await client.delete(CERTIFICATE_SIGNING_REQUESTS, application.key, uid=found.metadata.uid)
        return None

    async def _create(self, client: Client, application: _Application) -> Request:
        pool = self._pool(application)
        place = (
            self._quota.reserve(client, pool, address=application.address)
            if pool
            else contextlib.nullcontext()
        )
        async with place:
            fresh = await asyncio.to_thread(_new_request, application, pool, self.authority)
            try:
                return await client.create(CERTIFICATE_SIGNING_REQUESTS, fresh)
            except AlreadyExists as error:
                raise ServiceUnavailable("the request is being created", retry_after=1) from error

    def _pool(self, application: _Application) -> str:
        """Return what a new request is counted with; "" for a member, and for who may make any number of Nodes."""
        token = application.token
        if application.sent.certificate_end is not None:
            return ""
        if token is not None:
            objection = token.objection(application.name, application.asked.serial, now=self.clock())
            return token.id if objection or token.uses is not None else ""
        if self.needs_token or ipaddress.ip_address(application.address).is_global:
            raise Forbidden("joining needs a join token here: `edgekube token create` prints one")
        return NO_TOKEN

    async def _answer(self, request: Request) -> JoinAnswer | JoinPending:
        notes = request.metadata.annotations
        for condition in request.status.conditions:
            if condition.type == "Denied":
                undo = f"kubectl delete csr {request.metadata.name}"
                raise Forbidden(f"an administrator denied the request; to take that back: {undo}")
            if condition.type == "Failed":
                raise Conflict(condition.message)
        nonce = notes.get(boards.NONCE_ANNOTATION, "")
        if not request.status.certificate:
            return JoinPending(nonce, notes.get(boards.MESSAGE_ANNOTATION, ""))
        made = base64.b64decode(request.status.certificate)
        try:
            await self.admitted(_node_of(made))
        except TimeoutError as error:
            raise ServiceUnavailable("the broker does not know the board yet", retry_after=1) from error
        proof = notes.get(boards.PIN_PROOF_ANNOTATION, "")
        return JoinAnswer(
            _node_of(made), made.decode(), self.broker_authority.decode(), self.facts, nonce, proof
        )


def _new_request(application: _Application, pool: str, authority: bytes) -> Request:
    # Drawn after the key has arrived: else a stranger could try keys until the code fits.
    nonce = secrets.token_hex(16)
    asked = application.asked
    notes = {
        boards.KEY_ANNOTATION: asked.key,
        boards.SERIAL_ANNOTATION: asked.serial,
        boards.MODEL_ANNOTATION: printable(application.sent.model, 64),
        boards.ADDRESS_ANNOTATION: application.address,
        boards.NONCE_ANNOTATION: nonce,
        boards.CODE_ANNOTATION: short_code(asked.key, nonce, authority=pki.fingerprint(authority)),
    }
    labels = {POOL_LABEL: pool} if pool else {}
    return Request(
        metadata=meta_v1.ObjectMeta(name=application.key.name, labels=labels, annotations=notes),
        spec=certificates.CertificateSigningRequestSpec(
            request=_encoded(application.sent), signer_name=boards.SIGNER, usages=USAGES
        ),
    )


async def _reviewed(client: Client, request: Request) -> Request:
    """Return the request once the signer has done what it can; raises ServiceUnavailable."""
    for _ in range(round(PENDING_SECONDS / POLL_SECONDS)):
        state = signers.request_state(request.status)
        is_explained = boards.REASON_ANNOTATION in request.metadata.annotations
        if state != "Approved" and (state != "Pending" or is_explained):
            return request
        await asyncio.sleep(POLL_SECONDS)
        request = await client.get(CERTIFICATE_SIGNING_REQUESTS, key_of(request))
    raise ServiceUnavailable("the request is not reviewed yet", retry_after=1)


async def _is_member(client: Client, name: str, key: str) -> bool:
    try:
        node = await client.get(NODES, Key("", name))
    except NotFound:
        return False
    return (
        node.metadata.annotations.get(boards.KEY_ANNOTATION) == key and not node.metadata.deletion_timestamp
    )


def _encoded(sent: JoinRequest) -> str:
    return base64.b64encode(sent.csr.encode()).decode()


def _node_of(certificate: bytes) -> str:
    return pki.common_name(certificate).removeprefix(signers.NODE)

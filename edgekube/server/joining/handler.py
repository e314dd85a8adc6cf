"""Handle the join requests of nodes, which arrive through the API server or over CoAP.

Each join request becomes a CertificateSigningRequest (CSR) for the signer `edgekube.io/board`. That signer
decides whether the key may become the requested Node. The node polls for the result by repeating its join
request.

Replaying a request is harmless. It yields at most the certificates, which are useless without the node's key.

After a CA rotation, a node shows its unexpired certificate from a former CA and gets new certificates without
approval. The node on a server's machine must replace its key at the same time, because that key is in every
copy of the server's disk.
"""

import asyncio
import base64
import contextlib
import ipaddress
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.api.edge import board_annotations
from edgekube.api.edge.join_codes import printable, short_code
from edgekube.api.edge.join_tokens import TokenTerms
from edgekube.api.errors import (
    AlreadyExists,
    BadRequest,
    Conflict,
    Forbidden,
    NotFound,
    ServiceUnavailable,
    TooManyRequests,
    Unauthorized,
)
from edgekube.api.helpers.node_labels import CONTROL_PLANE_LABELS
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import certificates_v1 as certificates
from edgekube.api.types import core_v1, meta_v1
from edgekube.api.validation.certificates.certificate_request import pkcs10
from edgekube.apiserver.authn.tokens import BOOTSTRAP_TOKEN
from edgekube.apiserver.base.request import Request as ApiRequest
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.routes import TOKEN_ID_ANNOTATION, json_response
from edgekube.client.typed import Client
from edgekube.config import membership
from edgekube.config.joining.messages import JoinAnswer, JoinPending, JoinRequest
from edgekube.config.membership import PEM_HEADER, ClusterFacts
from edgekube.config.paths import AgentPaths
from edgekube.config.websocket import RELAYED_CIDR
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import DamagedFile, read_checked_mirror
from edgekube.lib.formats.certificate_request import CertificateRequestInfo
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.problems import EXPECTED
from edgekube.lib.rate_limit import SourceBuckets, SourceRateLimit, TokenBucket
from edgekube.server.controllers.certificates import signers
from edgekube.server.controllers.certificates.join_requests import Request, find_token, is_from_join, token_id
from edgekube.server.joining.quota import NO_TOKEN, POOL_LABEL, JoinQuota

log = logging.getLogger(__name__)

USAGES = ("digital signature", "client auth")
PENDING_SECONDS = 3.0
"""The time that a join request waits for the signer before the server responds that the node must retry."""
POLL_SECONDS = 0.05
NODE_ANNOTATION = "edgekube.io/node"
"""The audit annotation with the name that a joining node requests."""


@dataclass(frozen=True, slots=True)
class _ValidatedRequest:
    """A validated join request, with its parsed CSR, its verified join token and its source IP."""

    message: JoinRequest
    csr_info: CertificateRequestInfo
    token: TokenTerms | None
    address: str

    @property
    def name(self) -> str:
        return self.csr_info.name.removeprefix(signers.NODE)

    @property
    def identity(self) -> str:
        """The common name of a broker certificate for the request's key."""
        return board_annotations.board_identity({board_annotations.KEY_ANNOTATION: self.csr_info.key})

    @property
    def key(self) -> Key:
        return Key("", f"board-{self.name}-{self.csr_info.key[:16]}")


def _unauthenticated_rate_limit() -> SourceRateLimit:
    """Create the rate limit for join requests that have no usable token."""
    return SourceRateLimit(each=TokenBucket(2.0, 30), total=TokenBucket(40.0, 200))


@dataclass(slots=True, kw_only=True)
class JoinHandler:
    """Creates a CertificateSigningRequest for each joining node and returns its certificates."""

    client_for: Callable[[str], Client]
    """Returns an API client that acts as the join token with the given ID, or as a node without a token if
    the ID is "".
    """
    authorities: Sequence[bytes]
    """The API servers' current CA certificate, followed by those that CA rotations have replaced."""
    broker_authorities: Sequence[bytes]
    """The brokers' CA certificates, in the same order."""
    local_agent: AgentPaths
    """The paths of the agent on this server's machine. They do not exist if the machine has no agent."""
    facts: ClusterFacts
    """The current cluster settings. They are replaced when the server's address changes."""
    admitted: Callable[[str], Awaitable[None]]
    """Waits until the MQTT broker accepts connections from the named node."""
    renew: Callable[[core_v1.Node, bytes], Awaitable[bytes]]
    """Issues new certificates for a Node, given a PEM certificate signing request for the node's key."""
    needs_token: bool = False
    """Whether to reject new nodes that have no token, instead of listing them for approval."""
    clock: Callable[[], float] = time.time
    _quota: JoinQuota = field(default_factory=JoinQuota)
    _unauthenticated_limit: SourceRateLimit = field(default_factory=_unauthenticated_rate_limit)
    _switching_limit: SourceBuckets = field(default_factory=lambda: SourceBuckets(TokenBucket(2.0, 30)))
    """An additional limit for each node that switches to new CAs, because nodes can share an address."""
    _log_lines: TokenBucket = field(default_factory=lambda: TokenBucket(1 / 60, 10))

    async def route(self, request: ApiRequest) -> Response:
        """Handle a POST of a JSON-encoded JoinRequest. Most joining nodes are anonymous."""
        answer = await self.join(
            request.body,
            request.peer,
            user_name=request.user.name,
            audit_annotations=request.audit_annotations,
        )
        return json_response(answer, 202 if isinstance(answer, JoinPending) else 200)

    async def join(
        self,
        body: bytes,
        address: str,
        *,
        user_name: str = "",
        audit_annotations: dict[str, str] | None = None,
    ) -> JoinAnswer | JoinPending:
        """Process one join request.

        Args:
            body: The JSON-encoded JoinRequest.
            address: The IP address of the sender.
            user_name: The authenticated name of the sender, if it has one.
            audit_annotations: Receives the node's name and the ID of its join token.

        Returns:
            A JoinAnswer if the node is admitted, or a JoinPending while it waits for approval.

        Raises:
            StatusError: The request is invalid, denied or rate limited, or must be retried later.
        """
        attempt = await self._read(body, address, {} if audit_annotations is None else audit_annotations)
        client = self.client_for(attempt.token.id if attempt.token else "")
        if (end := attempt.message.certificate_end) is not None:
            has_new_key = await self._accept_local_key(client, attempt)
            if not await _is_member(client, attempt.name, attempt.csr_info.key):
                raise Forbidden(
                    "this board was removed from the cluster and is no longer the node "
                    f"{attempt.name}. To join again, delete membership.json and copies/membership.json in "
                    "the agent's data directory and restart the agent"
                )
            shown = attempt.message.certificate.encode()
            if end > self.clock() and pki.is_intact_certificate(shown, self.broker_authorities[0]):
                return self._answer(attempt.name, b"")
            node = await client.get(NODES, Key("", attempt.name))
            # A node that has lost its broker certificate can show a valid certificate for the API instead.
            is_authenticated = user_name == signers.NODE + attempt.name
            if is_authenticated or await self._may_switch(attempt, node, has_new_key=has_new_key):
                issued = await self.renew(node, attempt.message.csr.encode())
                await self._wait_admitted(attempt.name)
                return self._answer(attempt.name, issued)
        request = await self._find(client, attempt) or await self._create(client, attempt)
        self._quota.touch(request.metadata.name)
        if (
            attempt.message.needs_pin
            and board_annotations.NEEDS_PIN_ANNOTATION not in request.metadata.annotations
        ):
            patch = {"metadata": {"annotations": {board_annotations.NEEDS_PIN_ANNOTATION: "true"}}}
            await client.patch(CERTIFICATE_SIGNING_REQUESTS, attempt.key, patch)
        return await self._build_response(await _wait_for_signer(client, request))

    def _answer(self, name: str, certificates_pem: bytes, *, nonce: str = "", proof: str = "") -> JoinAnswer:
        return JoinAnswer(
            node_name=name,
            certificates=certificates_pem.decode(),
            broker_authority=self.broker_authorities[0].decode(),
            facts=self.facts,
            authorities=tuple(each.decode() for each in self.authorities),
            nonce=nonce,
            pin_proof=proof,
        )

    def _former_identity(self, message: JoinRequest) -> str:
        """Return the identity in the request's certificate if a former broker CA signed it, or else ""."""
        shown = message.certificate.encode()
        is_former = any(pki.is_intact_certificate(shown, each) for each in self.broker_authorities[1:])
        return pki.common_name(shown) if is_former else ""

    async def _may_switch(self, attempt: _ValidatedRequest, node: core_v1.Node, *, has_new_key: bool) -> bool:
        """Return whether a member has shown its own unexpired certificate from before a CA rotation.

        Args:
            has_new_key: Whether the node runs on this machine and has replaced the key of that certificate.

        Raises:
            Forbidden: The node runs on a server and uses a key that is in earlier copies of that server's
                disk. Only the server on the same machine can verify that a key is new.
        """
        identity = self._former_identity(attempt.message)
        if not identity or pki.not_after(attempt.message.certificate.encode()).timestamp() <= self.clock():
            return False
        if has_new_key:
            return True
        labels = [each for each in CONTROL_PLANE_LABELS if each in node.metadata.labels]
        if labels or attempt.name == await asyncio.to_thread(membership.joined_name, self.local_agent):
            raise Forbidden(
                f"node {attempt.name} runs on a server, so it must replace its key through that server after "
                "a CA rotation. If the machine is no longer a server, remove the Node's control-plane and "
                "master role labels"
            )
        return identity == attempt.identity

    async def _accept_local_key(self, client: Client, attempt: _ValidatedRequest) -> bool:
        """Return whether a request is for a new key of this machine's agent, and bind that key to its Node.

        The agent's files are the proof, because only root on this machine can write them. A key is new until
        the agent has saved a certificate for it.
        """
        files = (self.local_agent.key, self.local_agent.next_key)
        current, following = await asyncio.to_thread(_key_fingerprints, files)
        if attempt.csr_info.key == following and current and await _is_member(client, attempt.name, current):
            patch = {"metadata": {"annotations": {board_annotations.KEY_ANNOTATION: following}}}
            await client.patch(NODES, Key("", attempt.name), patch)
            log.info("node %s has replaced its key", attempt.name)
        if attempt.csr_info.key == current:
            return await asyncio.to_thread(_certified_identity, self.local_agent) not in {
                "",
                attempt.identity,
            }
        return attempt.csr_info.key == following

    async def _read(self, body: bytes, address: str, annotations: dict[str, str]) -> _ValidatedRequest:
        """Decode, authenticate, rate limit and validate a join request."""
        try:
            message = decode_json(body, JoinRequest)
        except MalformedData as error:
            raise BadRequest(f"join request: {error}") from error
        try:
            token = await self._token(message.token, address) if message.token else None
        except Unauthorized:
            if message.token_authority not in map(pki.fingerprint, self.authorities[1:]):
                raise
            # A CA rotation has revoked the token, but an administrator can still approve the node.
            token = None
        is_unauthenticated = token is None or token.unusable_reason(self.clock()) is not None
        now = asyncio.get_running_loop().time()
        is_over_limit = is_unauthenticated and not self._unauthenticated_limit.take(address, now)
        # No limit applies until the signature is verified, which is much slower with other types of keys.
        if is_over_limit and not (self._former_identity(message) and pki.has_p256_key(message.csr.encode())):
            raise _rate_limit_error()
        csr_info = await asyncio.to_thread(signers.parse_request, _encode_csr(message))
        problem = (
            signers.check_board(csr_info, frozenset(USAGES)) if csr_info else "not a PEM certificate request"
        )
        # The API is stricter than the parser. A write that it rejects would use no place in the quota, so an
        # anonymous client could fill the audit log with such writes.
        problem = problem or pkcs10(_encode_csr(message))
        if csr_info is None or problem:
            raise BadRequest(f"join request: csr: {problem}")
        attempt = _ValidatedRequest(message, csr_info, token, address)
        if is_over_limit and not await self._take_switching_allowance(attempt):
            raise _rate_limit_error()
        annotations[NODE_ANNOTATION] = attempt.name
        if token is not None and not is_unauthenticated:
            annotations[TOKEN_ID_ANNOTATION] = token.id
        return attempt

    async def _take_switching_allowance(self, attempt: _ValidatedRequest) -> bool:
        """Count a request against the limit of the node that signed it, and return whether it is allowed.

        The certificate of a former CA proves nothing, because it is public and a thief can forge it. A thief
        may also have a copy of a signed request, so the node has a separate limit for each address.
        """
        key = attempt.csr_info.key
        if not await _is_member(self.client_for(""), attempt.name, key):
            return False
        return self._switching_limit.take((key, attempt.address), asyncio.get_running_loop().time())

    async def _token(self, bearer: str, address: str) -> TokenTerms:
        """Look up a join token and return the data of its Secret, even if the token has expired.

        Raises:
            Unauthorized: The token is unknown.
        """
        match = BOOTSTRAP_TOKEN.fullmatch(bearer)
        if match is None:
            raise BadRequest(
                "join request: token: must have the form <6 characters>.<16 characters>. Check that "
                "the join token was copied completely"
            )
        secret = await find_token(self.client_for(""), match[1])
        if secret is not None and (terms := TokenTerms.parse(secret.data)).matches(bearer):
            return terms
        if self._log_lines.take(asyncio.get_running_loop().time()):
            log.warning(
                "a board at %s presented the unknown join token %s", address, match[1], extra=EXPECTED
            )
        raise Unauthorized(
            f"join token {match[1]} is unknown: it was deleted or mistyped. Create a new one "
            "with `edgekube token add`"
        )

    async def _find(self, client: Client, attempt: _ValidatedRequest) -> Request | None:
        """Return the node's existing CSR, or None. A CSR that is no longer usable is deleted."""
        try:
            found = await client.get(CERTIFICATE_SIGNING_REQUESTS, attempt.key)
        except NotFound:
            return None
        state = signers.request_state(found.status)
        if not is_from_join(found):
            is_current = False
        elif found.metadata.annotations.get(board_annotations.KEY_ANNOTATION) != attempt.csr_info.key:
            raise Conflict(f"the join request {attempt.key.name} was made with another public key")
        elif state == "Issued":
            certificates_pem = base64.b64decode(found.status.certificate)
            is_valid = pki.not_after(certificates_pem).timestamp() > self.clock()
            broker_certificate = PEM_HEADER + certificates_pem.rpartition(PEM_HEADER)[2]
            is_valid = is_valid and pki.is_issued_by(broker_certificate, self.broker_authorities[0])
            is_current = is_valid and await _is_member(
                client, _node_name(certificates_pem), attempt.csr_info.key
            )
        elif state == "Pending" and (token := attempt.token) is not None:
            is_current = token.id == token_id(found) or token.unusable_reason(self.clock()) is not None
        else:
            is_current = state != "Failed"
        if is_current:
            return found
        await client.delete(CERTIFICATE_SIGNING_REQUESTS, attempt.key, uid=found.metadata.uid)
        return None

    async def _create(self, client: Client, attempt: _ValidatedRequest) -> Request:
        pool = await self._pool(client, attempt)
        reservation = (
            self._quota.reserve(client, pool, address=attempt.address) if pool else contextlib.nullcontext()
        )
        async with reservation:
            files = (self.local_agent.key, self.local_agent.pending_key(attempt.csr_info.serial))
            is_local = attempt.csr_info.key in await asyncio.to_thread(_key_fingerprints, files)
            fresh = await asyncio.to_thread(
                _new_request, attempt, pool, authority=self.authorities[0], is_local=is_local
            )
            try:
                return await client.create(CERTIFICATE_SIGNING_REQUESTS, fresh)
            except AlreadyExists as error:
                raise ServiceUnavailable(
                    "the join request is still being created. Try again in a moment", retry_after=1
                ) from error

    async def _pool(self, client: Client, attempt: _ValidatedRequest) -> str:
        """Return the name of the quota on pending join requests that a new CSR counts against.

        Return "" if no quota applies. That is the case for a node that has already joined, and for a valid
        join token with unlimited uses.

        Raises:
            Forbidden: The request needs a valid join token and has none.
        """
        token = attempt.token
        if attempt.message.certificate_end is not None:
            return ""
        address = ipaddress.ip_address(attempt.address)
        needs_token = self.needs_token or address.is_global or address in RELAYED_CIDR
        if token is None:
            if needs_token:
                raise Forbidden("this server requires a join token. Create one with `edgekube token add`")
            return NO_TOKEN
        objection = token.rejection_reason(attempt.name, attempt.csr_info.serial, now=self.clock())
        # A node may have used up its token without receiving its certificates, for example in a power cut.
        if objection and needs_token and not await _is_member(client, attempt.name, attempt.csr_info.key):
            raise Forbidden(
                f"{objection[1]}, and this server requires a valid join token. Create one with "
                "`edgekube token add`"
            )
        return token.id if objection or token.uses is not None else ""

    async def _build_response(self, request: Request) -> JoinAnswer | JoinPending:
        """Build the response to a node's join request from the state of the node's CSR."""
        annotations = request.metadata.annotations
        for condition in request.status.conditions:
            if condition.type == "Denied":
                undo = f"kubectl delete csr {request.metadata.name}"
                raise Forbidden(f"an administrator denied the join request. To undo the denial, run: {undo}")
            if condition.type == "Failed":
                raise Conflict(condition.message)
        nonce = annotations.get(board_annotations.NONCE_ANNOTATION, "")
        if not request.status.certificate:
            message = annotations.get(board_annotations.MESSAGE_ANNOTATION, "")
            existing_node = annotations.get(board_annotations.EXISTING_NODE_ANNOTATION, "")
            return JoinPending(nonce, message, pki.fingerprint(self.authorities[0]), existing_node)
        certificates_pem = base64.b64decode(request.status.certificate)
        await self._wait_admitted(_node_name(certificates_pem))
        proof = annotations.get(board_annotations.PIN_PROOF_ANNOTATION, "")
        return self._answer(_node_name(certificates_pem), certificates_pem, nonce=nonce, proof=proof)

    async def _wait_admitted(self, name: str) -> None:
        try:
            await self.admitted(name)
        except TimeoutError as error:
            raise ServiceUnavailable(
                "the join request is approved, but the MQTT broker does not accept this node "
                "yet. Try again in a moment",
                retry_after=1,
            ) from error


def _rate_limit_error() -> TooManyRequests:
    return TooManyRequests(
        "too many join requests without a valid join token. Try again in a few seconds", retry_after=5
    )


def _certified_identity(paths: AgentPaths) -> str:
    """Return the identity in an agent's broker certificate, or "" if the certificate is unreadable."""
    try:
        return pki.common_name(read_checked_mirror(paths.broker_certificate))
    except (OSError, DamagedFile, ValueError):
        return ""


def _key_fingerprints(files: Sequence[Path]) -> list[str]:
    """Return the fingerprints of an agent's key files, with "" for one that is unreadable."""
    found = []
    for path in files:
        try:
            found.append(pki.key_fingerprint(read_checked_mirror(path)))
        except (OSError, DamagedFile, ValueError):
            found.append("")
    return found


def _new_request(attempt: _ValidatedRequest, pool: str, *, authority: bytes, is_local: bool) -> Request:
    # Generate the nonce only after the key has arrived. Otherwise, an attacker could try keys until one gives
    # the same verification code as a legitimate node.
    nonce = secrets.token_hex(16)
    csr_info = attempt.csr_info
    annotations = {
        board_annotations.KEY_ANNOTATION: csr_info.key,
        board_annotations.SERIAL_ANNOTATION: csr_info.serial,
        board_annotations.MODEL_ANNOTATION: printable(attempt.message.model, 64),
        board_annotations.ADDRESS_ANNOTATION: attempt.address,
        board_annotations.NONCE_ANNOTATION: nonce,
        board_annotations.CODE_ANNOTATION: short_code(
            csr_info.key, nonce, authority=pki.fingerprint(authority)
        ),
    }
    if is_local:
        annotations[board_annotations.LOCAL_ANNOTATION] = "true"
    labels = {POOL_LABEL: pool} if pool else {}
    return Request(
        metadata=meta_v1.ObjectMeta(name=attempt.key.name, labels=labels, annotations=annotations),
        spec=certificates.CertificateSigningRequestSpec(
            request=_encode_csr(attempt.message), signer_name=board_annotations.SIGNER, usages=USAGES
        ),
    )


async def _wait_for_signer(client: Client, request: Request) -> Request:
    """Wait until the signing controller has processed a joining node's CSR.

    Raises:
        ServiceUnavailable: The wait timed out.
    """
    for _ in range(round(PENDING_SECONDS / POLL_SECONDS)):
        state = signers.request_state(request.status)
        is_explained = board_annotations.REASON_ANNOTATION in request.metadata.annotations
        if state != "Approved" and (state != "Pending" or is_explained):
            return request
        await asyncio.sleep(POLL_SECONDS)
        request = await client.get(CERTIFICATE_SIGNING_REQUESTS, key_of(request))
    raise ServiceUnavailable("the join request has not been reviewed yet", retry_after=1)


async def _is_member(client: Client, name: str, key: str) -> bool:
    try:
        node = await client.get(NODES, Key("", name))
    except NotFound:
        return False
    return (
        node.metadata.annotations.get(board_annotations.KEY_ANNOTATION) == key
        and not node.metadata.deletion_timestamp
    )


def _encode_csr(message: JoinRequest) -> str:
    return base64.b64encode(message.csr.encode()).decode()


def _node_name(certificate: bytes) -> str:
    return pki.common_name(certificate).removeprefix(signers.NODE)

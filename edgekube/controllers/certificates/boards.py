"""
The signer `edgekube.io/board`: joining a cluster, the one way in which a Node comes to be.

A request names the Node as `system:node:<name>` and is signed by the board's key. Approved, it makes the Node and gets
two certificates, one for the API and one for the brokers. A request that came with a valid join token is approved at
once, unless its name or serial number is another key's. All others wait for a person, and their annotations say why.
"""

import asyncio
import base64
import logging
from collections.abc import Iterator

from edgekube.api.edge import boards, join_tokens
from edgekube.api.edge.boards import JOIN_USER, KEY_ANNOTATION, SERIAL_ANNOTATION, SIGNER, board_identity
from edgekube.api.edge.join_tokens import USED_BY, TokenTerms
from edgekube.api.errors import Invalid, NotFound
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import certificates_v1 as certificates
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.typed import Client
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.certificates import signers
from edgekube.controllers.certificates.conditions import condition_patch
from edgekube.controllers.certificates.join_plan import KNOWN_KEY, JoinDecision, decide, distinct_name
from edgekube.controllers.context import ControllerContext
from edgekube.lib.errors import EdgekubeError

log = logging.getLogger(__name__)

MASTERS = "system:masters"
Request = certificates.CertificateSigningRequest
RequestInfo = signers.CertificateRequestInfo


class BoardRequests:
    """Keys are requests. With one worker: of two boards with one name, the second finds the first one's Node."""

    def __init__(self, context: ControllerContext) -> None:
        self.requests = context.informers.of(CERTIFICATE_SIGNING_REQUESTS)
        self.nodes = context.informers.of(core.NODES)
        self._client = context.client
        self._writer = ObjectWriter(context.client, self.requests)
        self._node_writer = ObjectWriter(context.client, self.nodes)
        self._clock = context.clock
        self._sign = context.options.sign_board

    async def reconcile(self, key: Key) -> float | None:
        """Take one request as far as it gets without a person."""
        request = self.requests.get(key)
        if request is None or request.spec.signer_name != SIGNER or self._sign is None:
            return None
        state = signers.request_state(request.status)
        if state not in {"Pending", "Approved"}:
            return None
        asked = await asyncio.to_thread(signers.parse_request, request.spec.request)
        usages = frozenset(request.spec.usages)
        wrong = signers.check_board(asked, usages) if asked else "not a PEM certificate request"
        if asked is None or wrong:
            await self._fail(request, "SignerValidationFailure", wrong)
        elif state == "Approved":
            await self._admit(request, asked, self._as_approved(request, asked))
        elif is_from_join(request) and boards.CHOSEN_NAME_ANNOTATION not in request.metadata.annotations:
            await self._review(request, asked)
        return None

    def concerned(self, old: core_v1.Node | None, new: core_v1.Node | None) -> Iterator[Key]:
        """Yield the waiting requests that a Node matters to, if it came, went or got another board."""
        node = new or old
        if node is None or (old is not None and new is not None and _key(old) == _key(new)):
            return
        for request in self.requests:
            name = request.metadata.annotations.get(boards.NAME_ANNOTATION, "")
            if name.startswith(node.metadata.name) and not request.status.conditions:
                yield key_of(request)

    async def _review(self, request: Request, asked: RequestInfo) -> None:
        """Admit a board by its token, or write down why it waits."""
        decision = decide(asked, self.nodes)
        objection = await self._redeem_token(request, asked, decision)
        objection = objection or _being_deleted(self.nodes.get(Key("", decision.node)))
        if objection is None and not decision.needs_person:
            message = f"The board brought join token {token_id(request)}."
            patch = condition_patch(request, "Approved", "JoinToken", message, now=self._clock())
            approved = await self._writer.patch(key_of(request), patch, subresource="approval")
            await self._admit(approved, asked, decision)
            return
        reason, message = objection or ("", "")
        notes = {
            boards.NAME_ANNOTATION: decision.node,
            boards.REASON_ANNOTATION: decision.reason or reason,
            boards.MESSAGE_ANNOTATION: "; ".join(filter(None, (message, decision.message))),
            boards.REPLACES_ANNOTATION: decision.replaces,
        }
        if not notes.items() <= request.metadata.annotations.items():
            meta = {"resourceVersion": request.metadata.resource_version, "annotations": notes}
            await self._writer.patch(key_of(request), {"metadata": meta})
            log.info("board %s waits for approval: %s", decision.node, notes[boards.MESSAGE_ANNOTATION])

    async def _redeem_token(
        self, request: Request, asked: RequestInfo, decision: JoinDecision
    ) -> tuple[str, str] | None:
        """Return reason and message if the request's token does not admit it; count the use for a new Node."""
        token = token_id(request)
        if not token:
            return "NoToken", "" if decision.reason else "new board without a join token"
        secret = await find_token(self._client, token)
        if secret is None:
            return "TokenDeleted", f"join token {token} was deleted"
        terms = TokenTerms.parse(secret.data)
        use = request.metadata.uid[-12:]
        if use in terms.listed(USED_BY):
            return None  # Counted before a crash.
        objection = terms.objection(asked.name.removeprefix(signers.NODE), asked.serial, now=self._clock())
        if objection is None and not decision.reason and terms.uses is not None:
            used = base64.b64encode(",".join((*terms.listed(USED_BY), use)).encode()).decode()
            patch = {
                "metadata": {"resourceVersion": secret.metadata.resource_version},
                "data": {USED_BY: used},
            }
            await self._client.patch(core.SECRETS, key_of(secret), patch)
        return objection

    def _as_approved(self, request: Request, asked: RequestInfo) -> JoinDecision:
        """Return what the approver agreed to: no board loses its Node unless the request said so then."""
        decision = decide(asked, self.nodes)
        if decision.reason == KNOWN_KEY:
            return decision
        notes = request.metadata.annotations if is_from_join(request) else {}
        chosen = notes.get(boards.CHOSEN_NAME_ANNOTATION)
        replaces = notes.get(boards.REPLACES_ANNOTATION, "")
        name = chosen or notes.get(boards.NAME_ANNOTATION) or asked.name.removeprefix(signers.NODE)
        if not chosen and not replaces and _key(self.nodes.get(Key("", name))):
            name = distinct_name(asked)
        return JoinDecision(name, replaces=replaces)

    async def _admit(self, request: Request, asked: RequestInfo, decision: JoinDecision) -> None:
        """Make the Node, or bind it to the board's new key, and sign."""
        assert self._sign is not None
        name = decision.node
        node = await self._node_writer.get_live(Key("", name))
        if objection := _being_deleted(node):
            await self._fail(request, *objection)
            return
        if _key(node) not in {"", asked.key, decision.replaces}:
            await self._fail(request, "Taken", f"the name {name} belongs to another board")
            return
        identity = board_identity({KEY_ANNOTATION: asked.key})
        pem = base64.b64decode(request.spec.request)
        try:
            made = await asyncio.to_thread(self._sign, name, identity, pem)
        except (EdgekubeError, ValueError) as error:
            await self._fail(request, "SignerValidationFailure", str(error))
            return
        notes = {
            KEY_ANNOTATION: asked.key,
            SERIAL_ANNOTATION: asked.serial,
            boards.TOKEN_ANNOTATION: token_id(request),
        }
        try:
            await self._bind(name, node, notes)
        except Invalid as error:
            await self._fail(request, "SignerValidationFailure", str(error))
            return
        patch = {
            "metadata": {"uid": request.metadata.uid},
            "status": {"certificate": base64.b64encode(made).decode()},
        }
        await self._writer.patch(key_of(request), patch, subresource="status")
        log.info("node %s joined: request %s, serial %s", name, key_of(request).name, asked.serial or "none")

    async def _bind(self, name: str, node: core_v1.Node | None, notes: dict[str, str]) -> None:
        if node is None:
            known = {note: value for note, value in notes.items() if value}
            meta = meta_v1.ObjectMeta(name=name, labels={HOSTNAME: name}, annotations=known)
            await self._node_writer.create(core_v1.Node(metadata=meta))
        elif _key(node) != notes[KEY_ANNOTATION]:
            changed = {note: value or None for note, value in notes.items()}
            await self._node_writer.patch(
                key_of(node), {"metadata": {"uid": node.metadata.uid, "annotations": changed}}
            )

    async def _fail(self, request: Request, reason: str, message: str) -> None:
        patch = condition_patch(request, "Failed", reason, message, now=self._clock())
        await self._writer.patch(key_of(request), patch, subresource="status")


def _being_deleted(node: core_v1.Node | None) -> tuple[str, str] | None:
    if node is None or not node.metadata.deletion_timestamp:
        return None
    return "NodeTerminating", f"node {node.metadata.name} is being deleted and waits for its finalizers"


def _key(node: core_v1.Node | None) -> str:
    return node.metadata.annotations.get(KEY_ANNOTATION, "") if node else ""


def is_from_join(request: Request) -> bool:
    """Tell whether the server itself made the request; only it acts as that user in that group."""
    return request.spec.username == JOIN_USER and MASTERS in request.spec.groups


def token_id(request: Request) -> str:
    """Return the ID of the join token whose secret the board knew; "" for none."""
    return "".join(request.spec.extra.get(signers.JOIN_TOKEN, ())) if is_from_join(request) else ""


async def find_token(client: Client, token: str) -> core_v1.Secret | None:
    """Return the Secret of the join token with that ID; None if there is none."""
    try:
        secret = await client.get(core.SECRETS, Key(join_tokens.NAMESPACE, join_tokens.SECRET_PREFIX + token))
    except NotFound:
        return None
    return (
        secret if secret.type == join_tokens.SECRET_TYPE and not secret.metadata.deletion_timestamp else None
    )


def build(context: ControllerContext) -> Controller[Key]:
    """Return the loop."""
    logic = BoardRequests(context)
    controller = Controller("board-requests", logic)
    controller.watch(logic.requests, lambda request: [key_of(request)])
    controller.wait_for(logic.nodes)

    def node_changed(old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        for key in logic.concerned(old, new):
            controller.queue.add(key)

    logic.nodes.subscribe(node_changed)
    return controller

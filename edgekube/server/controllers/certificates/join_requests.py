"""Implements the `edgekube.io/board` signer, which admits new nodes to the cluster.

Joining is the only way in which a Node is created. A joining board sends a certificate request for
`system:node:<name>`, signed with its own key. When the request is approved, this controller creates the Node
and issues two certificates, one for the API and one for the MQTT brokers.

A request with a valid join token is approved immediately, unless its name or serial number belongs to a node
with a different key, or its name is reserved (see `api.edge.node_names`). Every other request waits for an
administrator, and its annotations explain why.
"""

import asyncio
import base64
import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress

from edgekube.api.edge import board_annotations, join_tokens, node_names
from edgekube.api.edge.board_annotations import (
    EXPIRY_ANNOTATION,
    JOIN_USER,
    KEY_ANNOTATION,
    SERIAL_ANNOTATION,
    SIGNER,
    board_identity,
)
from edgekube.api.edge.join_tokens import SUCCEEDS, USED_BY, TokenTerms
from edgekube.api.errors import Conflict, Invalid, NotFound
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import certificates_v1 as certificates
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.certificate_request import CertificateRequestInfo
from edgekube.server.controllers.certificates import signers
from edgekube.server.controllers.certificates.conditions import condition_patch
from edgekube.server.controllers.certificates.join_plan import (
    KNOWN_KEY,
    JoinDecision,
    decide,
    distinct_name,
    reserved_message,
)
from edgekube.server.controllers.context import ControllerContext

log = logging.getLogger(__name__)

ADMIN_GROUP = "system:masters"
Request = certificates.CertificateSigningRequest
RequestInfo = CertificateRequestInfo


class BoardRequestReconciler:
    """Approves and signs the certificate requests of joining nodes.

    It must run with a single worker, so that requests are handled one after another. If two machines request
    the same name, the second request then finds that the name is taken.
    """

    def __init__(self, context: ControllerContext) -> None:
        self.requests = context.informers.of(CERTIFICATE_SIGNING_REQUESTS)
        self.nodes = context.informers.of(core.NODES)
        self._client = context.client
        self._writer = ObjectWriter(context.client, self.requests)
        self._node_writer = ObjectWriter(context.client, self.nodes)
        self._clock = context.clock
        self._sign = context.options.sign_board

    async def reconcile(self, key: Key) -> float | None:
        """Validate, approve and sign a node's request to join the cluster.

        Processing stops if the request needs an administrator's approval.
        """
        request = self.requests.get(key)
        if request is None or request.spec.signer_name != SIGNER or self._sign is None:
            return None
        state = signers.request_state(request.status)
        if state not in {"Pending", "Approved"} or request.metadata.deletion_timestamp:
            return None
        info = await asyncio.to_thread(signers.parse_request, request.spec.request)
        usages = frozenset(request.spec.usages)
        problem = signers.check_board(info, usages) if info else "not a PEM certificate request"
        if info is None or problem:
            await self._fail(request, "SignerValidationFailure", problem)
        elif state == "Approved":
            await self._admit(request, info, self._approved_decision(request, info))
        elif (
            is_from_join(request)
            and board_annotations.CHOSEN_NAME_ANNOTATION not in request.metadata.annotations
        ):
            await self._review(request, info)
        return None

    def affected_requests(self, old: core_v1.Node | None, new: core_v1.Node | None) -> Iterator[Key]:
        """Yield the keys of the pending requests to join the cluster that a Node change affects.

        Join requests are affected only when a Node is created or deleted, or when its public key changes.
        """
        node = new or old
        if node is None or (
            old is not None and new is not None and _key_fingerprint(old) == _key_fingerprint(new)
        ):
            return
        serial = node.metadata.annotations.get(SERIAL_ANNOTATION)
        for request in self.requests:
            annotations = request.metadata.annotations
            has_name = annotations.get(board_annotations.NAME_ANNOTATION, "").startswith(node.metadata.name)
            has_serial = serial and annotations.get(SERIAL_ANNOTATION) == serial
            has_name |= annotations.get(board_annotations.EXISTING_NODE_ANNOTATION) == node.metadata.name
            if (has_name or has_serial) and not request.status.conditions:
                yield key_of(request)

    async def _review(self, request: Request, info: RequestInfo) -> None:
        """Approve a node's join request if its join token allows that.

        Otherwise, annotate the request with the reason why it needs manual approval.
        """
        is_reserved = await self._is_reserved(info.name.removeprefix(signers.NODE), request)
        decision = decide(info, self.nodes, is_reserved=is_reserved)
        rejection = await self._redeem_token(request, info, decision)
        node = self.nodes.get(Key("", decision.existing_node or decision.node))
        rejection = rejection or _rejection_if_terminating(node)
        if rejection is None and not decision.needs_manual_approval:
            message = f"The board presented join token {token_id(request)}."
            patch = condition_patch(request, "Approved", "JoinToken", message, now=self._clock())
            approved = await self._writer.patch(key_of(request), patch, subresource="approval")
            await self._admit(approved, info, decision)
            return
        reason, message = rejection or ("", "")
        annotations = {
            board_annotations.NAME_ANNOTATION: decision.node,
            board_annotations.EXISTING_NODE_ANNOTATION: decision.existing_node,
            board_annotations.REASON_ANNOTATION: decision.reason or reason,
            board_annotations.MESSAGE_ANNOTATION: "; ".join(filter(None, (message, decision.message))),
        }
        if not annotations.items() <= request.metadata.annotations.items():
            meta = {"resourceVersion": request.metadata.resource_version, "annotations": annotations}
            await self._writer.patch(key_of(request), {"metadata": meta})
            log.info(
                "board %s is waiting for approval: %s",
                decision.node,
                annotations[board_annotations.MESSAGE_ANNOTATION],
            )

    async def _name_record(self, name: str) -> Mapping[str, str]:
        """Return the record of a node name. It is empty if no board has ever had the name."""
        try:
            return (await self._client.get(core.CONFIG_MAPS, _record_key(name))).data
        except NotFound:
            return {}

    async def _is_reserved(self, name: str, request: Request) -> bool:
        """Return whether a board has had this name, and no administrator has assigned it to this request."""
        holder = (await self._name_record(name)).get(node_names.REQUEST)
        annotations = request.metadata.annotations if is_from_join(request) else {}
        if (
            holder in {None, request.metadata.uid}
            or annotations.get(board_annotations.CHOSEN_NAME_ANNOTATION) == name
            or board_annotations.LOCAL_ANNOTATION in annotations
        ):
            return False
        secret = await find_token(self._client, token) if (token := token_id(request)) else None
        return secret is None or holder not in TokenTerms.parse(secret.data).listed(SUCCEEDS)

    async def _reserve(self, name: str, request: Request, *, key: str, is_new_node: bool) -> None:
        """Record that a request receives a name. Delete the pods that a removed board has left behind.

        The pod garbage collector would keep them as soon as a Node has the name again, and the tokens that
        the removed board holds for them would stay valid.
        """
        record = await self._name_record(name)
        if is_new_node and record.get(node_names.KEY, key) != key:
            for pod in (await self._client.list(core.PODS, fields=f"spec.nodeName={name}")).items:
                with suppress(NotFound, Conflict):
                    await self._client.delete(core.PODS, key_of(pod), grace=0, uid=pod.metadata.uid)
        data = {node_names.REQUEST: request.metadata.uid, node_names.KEY: key}
        if record:
            await self._client.patch(core.CONFIG_MAPS, _record_key(name), {"data": data})
        else:
            meta = meta_v1.ObjectMeta(namespace=node_names.NAMESPACE, name=_record_key(name).name)
            await self._client.create(core.CONFIG_MAPS, core_v1.ConfigMap(metadata=meta, data=data))

    async def _redeem_token(
        self, request: Request, info: RequestInfo, decision: JoinDecision
    ) -> tuple[str, str] | None:
        """Check the join token of a node's join request.

        If the request is for a new Node, this counts as one use of the token.

        Returns:
            None if the token is accepted, or else the reason and message for rejecting it.
        """
        token = token_id(request)
        if not token:
            return "NoToken", "" if decision.reason else "new board without a join token"
        secret = await find_token(self._client, token)
        if secret is None:
            return (
                "TokenDeleted",
                f"join token {token} was deleted. Create a new one with `edgekube token add`",
            )
        terms = TokenTerms.parse(secret.data)
        use = request.metadata.uid[-12:]
        if use in terms.listed(USED_BY):
            return None  # This use was already counted before a crash.
        rejection = terms.rejection_reason(
            info.name.removeprefix(signers.NODE), info.serial, now=self._clock()
        )
        if rejection is None and not decision.reason and terms.uses is not None:
            used = base64.b64encode(",".join((*terms.listed(USED_BY), use)).encode()).decode()
            patch = {
                "metadata": {"resourceVersion": secret.metadata.resource_version},
                "data": {USED_BY: used},
            }
            await self._client.patch(core.SECRETS, key_of(secret), patch)
        return rejection

    def _approved_decision(self, request: Request, info: RequestInfo) -> JoinDecision:
        """Return the node name for which a request to join the cluster was approved.

        The result also shows whether the joining machine replaces an existing node. A node is replaced only
        if the approver has recorded its name and its current key in the request's annotations.
        """
        decision = decide(info, self.nodes)
        if decision.reason == KNOWN_KEY:
            return decision
        annotations = request.metadata.annotations if is_from_join(request) else {}
        chosen = annotations.get(board_annotations.CHOSEN_NAME_ANNOTATION)
        replaces = annotations.get(board_annotations.REPLACES_ANNOTATION, "") if chosen else ""
        name = (
            chosen
            or annotations.get(board_annotations.NAME_ANNOTATION)
            or info.name.removeprefix(signers.NODE)
        )
        if not chosen and _key_fingerprint(self.nodes.get(Key("", name))):
            name = distinct_name(info)
        return JoinDecision(name, replaces=replaces)

    async def _admit(self, request: Request, info: RequestInfo, decision: JoinDecision) -> None:
        """Issue a joining machine's certificates, and create its Node.

        If the Node already exists, record the machine's new public key in it instead.
        """
        assert self._sign is not None
        name = decision.node
        node = await self._node_writer.get_live(Key("", name))
        if rejection := _rejection_if_terminating(node):
            await self._fail(request, *rejection)
            return
        if _key_fingerprint(node) not in {"", info.key, decision.replaces}:
            await self._fail(request, "Taken", f"the name {name} belongs to another board")
            return
        if not _key_fingerprint(node) and await self._is_reserved(name, request):
            await self._fail(request, "Taken", reserved_message(name))
            return
        identity = board_identity({KEY_ANNOTATION: info.key})
        pem = base64.b64decode(request.spec.request)
        try:
            certificates_pem = await asyncio.to_thread(self._sign, name, identity, pem)
        except (EdgekubeError, ValueError) as error:
            await self._fail(request, "SignerValidationFailure", str(error))
            return
        annotations = {
            KEY_ANNOTATION: info.key,
            SERIAL_ANNOTATION: info.serial,
            board_annotations.TOKEN_ANNOTATION: token_id(request),
            EXPIRY_ANNOTATION: signers.expiry_of(certificates_pem),
        }
        try:
            await self._reserve(name, request, key=info.key, is_new_node=not _key_fingerprint(node))
            await self._bind(name, node, annotations)
        except Invalid as error:
            await self._fail(request, "SignerValidationFailure", str(error))
            return
        patch = {
            "metadata": {"uid": request.metadata.uid},
            "status": {"certificate": base64.b64encode(certificates_pem).decode()},
        }
        await self._writer.patch(key_of(request), patch, subresource="status")
        log.info("node %s joined: request %s, serial %s", name, key_of(request).name, info.serial or "none")

    async def _bind(self, name: str, node: core_v1.Node | None, annotations: dict[str, str]) -> None:
        """Create the Node for a joining machine, or update the annotations of an existing Node.

        Those that identify the machine are updated only if the machine's public key has changed.
        """
        if node is None:
            known = {annotation: value for annotation, value in annotations.items() if value}
            meta = meta_v1.ObjectMeta(name=name, labels={HOSTNAME: name}, annotations=known)
            await self._node_writer.create(core_v1.Node(metadata=meta))
        else:
            if _key_fingerprint(node) == annotations[KEY_ANNOTATION]:
                annotations = {EXPIRY_ANNOTATION: annotations[EXPIRY_ANNOTATION]}
            changed = {annotation: value or None for annotation, value in annotations.items()}
            await self._node_writer.patch(
                key_of(node), {"metadata": {"uid": node.metadata.uid, "annotations": changed}}
            )

    async def _fail(self, request: Request, reason: str, message: str) -> None:
        patch = condition_patch(request, "Failed", reason, message, now=self._clock())
        await self._writer.patch(key_of(request), patch, subresource="status")


def _record_key(name: str) -> Key:
    return Key(node_names.NAMESPACE, node_names.PREFIX + name)


def _rejection_if_terminating(node: core_v1.Node | None) -> tuple[str, str] | None:
    """Return the reason and message for rejecting a join request if its Node is being deleted.

    Return None otherwise.
    """
    if node is None or not node.metadata.deletion_timestamp:
        return None
    return "NodeTerminating", f"node {node.metadata.name} is being deleted and is waiting for its finalizers"


def _key_fingerprint(node: core_v1.Node | None) -> str:
    return node.metadata.annotations.get(KEY_ANNOTATION, "") if node else ""


def is_from_join(request: Request) -> bool:
    """Return whether the server created this certificate request for a joining machine.

    Such a request comes from the user `JOIN_USER` in the group system:masters. Only the server uses that
    identity.
    """
    return request.spec.username == JOIN_USER and ADMIN_GROUP in request.spec.groups


def token_id(request: Request) -> str:
    """Return the ID of the join token that a joining machine used, or "" if it used none."""
    return "".join(request.spec.extra.get(signers.JOIN_TOKEN, ())) if is_from_join(request) else ""


async def find_token(client: Client, token: str) -> core_v1.Secret | None:
    """Return the Secret of the join token with the given ID, or None if it does not exist."""
    try:
        secret = await client.get(core.SECRETS, Key(join_tokens.NAMESPACE, join_tokens.SECRET_PREFIX + token))
    except NotFound:
        return None
    return (
        secret if secret.type == join_tokens.SECRET_TYPE and not secret.metadata.deletion_timestamp else None
    )


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that approves and signs the requests of joining nodes."""
    reconciler = BoardRequestReconciler(context)
    controller = Controller("board-requests", reconciler)
    controller.watch(reconciler.requests, lambda request: [key_of(request)])
    controller.wait_for(reconciler.nodes)

    def node_changed(old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        for key in reconciler.affected_requests(old, new):
            controller.queue.add(key)

    reconciler.nodes.subscribe(node_changed)
    return controller

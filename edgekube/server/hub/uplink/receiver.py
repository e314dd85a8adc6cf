"""Receives the messages of nodes, and passes each one to the handler for its kind."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from edgekube.lib.rate_limit import TokenBucket
from edgekube.protocol.base import Message
from edgekube.protocol.sequence import MalformedMessage, ReceiveResult, decode, decode_body
from edgekube.protocol.topics import node_of
from edgekube.protocol.wire import Bundle, DuplicateAgent, Envelope, MessageKind
from edgekube.server.hub.node_clients import RejectionLog
from edgekube.server.hub.sessions.registry import NodeConnectivity, NodeSessions, ReportId

MAX_REPORT_BYTES = 4 << 20
"""The maximum size of a node's message after decompression."""
MAX_BYTES_BY_KIND: Mapping[int, int] = {
    MessageKind.POD_STATUS: 1 << 20,
    MessageKind.STATS: 1 << 20,
    MessageKind.NODE_STATUS: 256 << 10,
    MessageKind.VOLUME_INVENTORY: 256 << 10,
    MessageKind.MIRROR_POD: 128 << 10,
    MessageKind.COPY_CHECKS: 32 << 10,
    MessageKind.CLAIM_EXPANSION: 12 << 10,
}
"""Lower size limits for messages that contain JSON, which can need 100 times its size when decoded."""
KIB_PER_SECOND = 512.0
"""The rate limit for one node's messages after decompression.

Each message costs an extra 1 KiB. Messages above the limit are dropped, and the node repeats them.
"""
BURST_KIB = 16 << 10
"""The amount of data that one node can send in a burst."""
RESYNC_KIB = 128
"""The extra cost of a RESYNC message, because its few bytes can request all objects."""
SETTLE_SECONDS = 8.0
"""The time that a returning node gets to report a boot or a crash. Its first messages prove nothing."""
MessageHandler = Callable[[str, Envelope, Any], None]
"""A function that handles a message. It receives the node name, the envelope and the decoded body."""


@dataclass(slots=True)
class Uplink:
    """Decodes the messages from nodes, drops duplicates, and marks each sender as connected.

    It calls `node_connected` when a node connects or reconnects, and `reply_waiting` when it has queued a
    message for a node.
    """

    sessions: NodeSessions
    node_connected: Callable[[str], None]
    reply_waiting: Callable[[str], None] = lambda _node: None
    malformed: int = 0
    unknown_kinds: int = 0
    """The number of received messages whose kind has no handler."""
    _handlers: dict[int, tuple[Any, MessageHandler]] = field(default_factory=dict)
    _rejections: RejectionLog = field(default_factory=RejectionLog)
    _budgets: dict[str, TokenBucket] = field(default_factory=dict)

    def register(self, kind: MessageKind, body_type: Any, handler: MessageHandler) -> None:
        """Register the handler for one kind of message.

        Args:
            kind: The kind of message.
            body_type: The Struct type into which the body is decoded, or None if the body is empty.
            handler: Called for each message of this kind.
        """
        self._handlers[int(kind)] = (body_type, handler)

    def receive(self, message: Message) -> None:
        """Decode a node's MQTT message and dispatch it. A malformed message is counted and dropped."""
        node = node_of(message.topic)
        try:
            envelope = self._decode_within_budget(node, message.payload)
            if envelope is None:
                return
            is_bundle = envelope.kind == MessageKind.BUNDLE
            envelopes = decode_body(envelope, Bundle).messages if is_bundle else (envelope,)
        except MalformedMessage:
            self.malformed += 1
            return
        session = self.sessions.get(node)
        if session and session.is_from_former_board(envelope.epoch, asyncio.get_running_loop().time()):
            return
        for each in envelopes:
            self._budgets[node].charge(RESYNC_KIB if each.kind == MessageKind.RESYNC else int(is_bundle))
            if each.epoch == envelope.epoch:
                self._dispatch(node, each)

    def _dispatch(self, node: str, envelope: Envelope) -> None:
        entry = self._handlers.get(envelope.kind)
        try:
            body = decode_body(envelope, entry[0]) if entry is not None and entry[0] is not None else None
        except MalformedMessage:
            self.malformed += 1
            return
        session = self.sessions.get_or_create(node)
        now = asyncio.get_running_loop().time()
        session.received_at = now
        has_restarted = session.receiver.epoch != envelope.epoch
        if session.receiver.receive(envelope) is ReceiveResult.DUPLICATE:
            return
        if session.agents.observe(envelope.epoch, now):
            notice = (MessageKind.DUPLICATE_AGENT, DuplicateAgent(session.agents.duplicate))
            if all(kind is not MessageKind.DUPLICATE_AGENT for kind, _ in session.pending_replies):
                session.pending_replies.append(notice)
            self.reply_waiting(node)
            if envelope.epoch == session.agents.duplicate:
                return
        if envelope.kind != MessageKind.DISCONNECT:
            has_reconnected = (
                session.connectivity is not NodeConnectivity.CONNECTED or not session.has_reported
            )
            session.connectivity = NodeConnectivity.CONNECTED
            session.has_reported = True
            if has_reconnected or has_restarted:
                session.settled_at = now + SETTLE_SECONDS
            if now >= session.settled_at:
                session.message_count += 1
            if has_reconnected:
                self.node_connected(node)
        self._call_handler(node, envelope, body=body)

    def _call_handler(self, node: str, envelope: Envelope, *, body: object) -> None:
        entry = self._handlers.get(envelope.kind)
        if entry is None:
            self.unknown_kinds += 1
        elif len(envelope.body) > MAX_BYTES_BY_KIND.get(envelope.kind, MAX_REPORT_BYTES):
            self._rejections.add(
                node, MalformedMessage(f"the node's {MessageKind(envelope.kind).name} message is too large")
            )
            self.sessions.get_or_create(node).written.add(ReportId(envelope.epoch, envelope.seq))
            self.reply_waiting(node)
        else:
            entry[1](node, envelope, body)

    def _decode_within_budget(self, node: str, payload: bytes) -> Envelope | None:
        """Decode the header and raw body (the envelope) of a node's MQTT message.

        Return None if the node has exceeded its rate limit.

        Raises:
            MalformedMessage: The payload cannot be decoded.
        """
        budget = self._budgets.get(node)
        if budget is None:
            budget = self._budgets[node] = TokenBucket(KIB_PER_SECOND, BURST_KIB)
        if not budget.take(asyncio.get_running_loop().time()):
            return None
        try:
            envelope = decode(payload, limit=MAX_REPORT_BYTES)
        except MalformedMessage:
            # Charge for the worst case, in which each byte was decompressed to 1 KiB.
            budget.charge(min(len(payload), MAX_REPORT_BYTES >> 10))
            raise
        budget.charge(len(envelope.body) / 1024)
        return envelope

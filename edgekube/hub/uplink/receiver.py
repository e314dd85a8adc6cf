"""Receives nodes' messages and passes them to their handlers, by kind."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from edgekube.hub.node_clients import RefusalLog
from edgekube.hub.sessions.registry import NodeConnectivity, NodeSessions
from edgekube.lib.rate_limit import TokenBucket
from edgekube.transport.base import Message
from edgekube.transport.sequence import MalformedMessage, ReceiveResult, decode, decode_body
from edgekube.transport.topics import node_of
from edgekube.transport.wire import Bundle, DuplicateAgent, Envelope, MessageKind

MAX_REPORT_BYTES = 4 << 20
"""Bytes that a node's message may have after decompression."""
MAX_BYTES_BY_KIND: Mapping[int, int] = {
    MessageKind.POD_STATUS: 1 << 20,
    MessageKind.STATS: 1 << 20,
    MessageKind.NODE_STATUS: 256 << 10,
    MessageKind.MIRROR_POD: 128 << 10,
}
"""Less of those with JSON, which may take a hundred times its size once it is decoded."""
KIB_PER_SECOND = 512.0
BURST_KIB = 16 << 10
"""What is heard of one node, after decompression; a message counts 1 KiB more. The node repeats the rest."""
RESYNC_KIB = 128
"""What a resync counts besides: a few bytes ask for all objects."""
MessageHandler = Callable[[str, Envelope, Any], None]
"""Called with node, envelope and body."""


@dataclass(slots=True)
class Uplink:
    """Decodes messages, drops duplicates and tracks connectivity; calls `appeared` when a node (re)connects."""

    sessions: NodeSessions
    node_connected: Callable[[str], None]
    reply_waiting: Callable[[str], None] = lambda _node: None
    malformed: int = 0
    unknown_kinds: int = 0
    """Messages of kinds this hub does not know."""
    _handlers: dict[int, tuple[Any, MessageHandler]] = field(default_factory=dict)
    _refusals: RefusalLog = field(default_factory=RefusalLog)
    _budgets: dict[str, TokenBucket] = field(default_factory=dict)

    def register(self, kind: MessageKind, shape: Any, row: MessageHandler) -> None:
        """Hand messages of `kind` to `row`; `shape` is the body's Struct, None for an empty one."""
        self._handlers[int(kind)] = (shape, row)

    def receive(self, message: Message) -> None:
        """Take a message of a node."""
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
        for each in envelopes:
            self._budgets[node].charge(RESYNC_KIB if each.kind == MessageKind.RESYNC else int(is_bundle))
            if each.epoch == envelope.epoch:
                self._dispatch(node, each)

    def _dispatch(self, node: str, envelope: Envelope) -> None:
        row = self._handlers.get(envelope.kind)
        try:
            body = decode_body(envelope, row[0]) if row is not None and row[0] is not None else None
        except MalformedMessage:
            self.malformed += 1
            return
        session = self.sessions.get_or_create(node)
        if session.receiver.receive(envelope) is ReceiveResult.DUPLICATE:
            return
        if session.agents.observe(envelope.epoch, asyncio.get_running_loop().time()):
            notice = (MessageKind.DUPLICATE_AGENT, DuplicateAgent(session.agents.duplicate))
            if all(kind is not MessageKind.DUPLICATE_AGENT for kind, _ in session.pending_replies):
                session.pending_replies.append(notice)
            self.reply_waiting(node)
            if envelope.epoch == session.agents.duplicate:
                return
        if envelope.kind != MessageKind.DISCONNECT:
            came = session.connectivity is not NodeConnectivity.CONNECTED or not session.has_reported
            session.connectivity = NodeConnectivity.CONNECTED
            session.has_reported = True
            if came:
                self.node_connected(node)
        self._hand_over(node, envelope, body=body)

    def _hand_over(self, node: str, envelope: Envelope, *, body: object) -> None:
        row = self._handlers.get(envelope.kind)
        if row is None:
            self.unknown_kinds += 1
        elif len(envelope.body) > MAX_BYTES_BY_KIND.get(envelope.kind, MAX_REPORT_BYTES):
            self._refusals.add(node, MalformedMessage(f"its {MessageKind(envelope.kind).name} is too large"))
            self.sessions.get_or_create(node).written_seqs.add(envelope.seq)
            self.reply_waiting(node)
        else:
            row[1](node, envelope, body)

    def _decode_within_budget(self, node: str, payload: bytes) -> Envelope | None:
        """Return a message's envelope, None if the node has said too much of late; raises MalformedMessage."""
        budget = self._budgets.get(node)
        if budget is None:
            budget = self._budgets[node] = TokenBucket(KIB_PER_SECOND, BURST_KIB)
        if not budget.take(asyncio.get_running_loop().time()):
            return None
        try:
            envelope = decode(payload, limit=MAX_REPORT_BYTES)
        except MalformedMessage:
            # Each byte may have been inflated to 1 KiB.
            budget.charge(min(len(payload), MAX_REPORT_BYTES >> 10))
            raise
        budget.charge(len(envelope.body) / 1024)
        return envelope

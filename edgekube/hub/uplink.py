"""Receives nodes' messages and passes them to their handlers, by kind."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from edgekube.hub.sessions import NodeConnectivity, NodeSessions
from edgekube.transport.base import Message
from edgekube.transport.sequence import MalformedMessage, ReceiveResult, decode, decode_body
from edgekube.transport.topics import node_of
from edgekube.transport.wire import DuplicateAgent, Envelope, MessageKind

MAX_REPORT_BYTES = 4 << 20
"""Bytes that a node's message may have after decompression."""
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

    def register(self, kind: MessageKind, shape: Any, row: MessageHandler) -> None:
        """Hand messages of `kind` to `row`; `shape` is the body's Struct, None for an empty one."""
        self._handlers[int(kind)] = (shape, row)

    def receive(self, message: Message) -> None:
        """Take a message of a node."""
        node = node_of(message.topic)
        try:
            envelope = decode(message.payload, limit=MAX_REPORT_BYTES)
            row = self._handlers.get(envelope.kind)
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
            session.connectivity, session.has_reported = NodeConnectivity.CONNECTED, True
            if came:
                self.node_connected(node)
        if row is None:
            self.unknown_kinds += 1
        else:
            row[1](node, envelope, body)

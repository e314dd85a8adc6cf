"""Numbers, encodes and decodes messages, so that receivers detect loss and duplicates.

A sender numbers its messages on each topic, starting at 1, which also reveals reordering. Each message also
carries an `epoch`, an ID that changes whenever the sender restarts its numbering. This happens when its
process restarts, and when the server reconnects to the MQTT broker.

This module does not retransmit lost messages. Instead, the receiver requests a resynchronization, in which
the node and the server compare the versions of their objects.

The code in this module does no I/O and does not read the clock.
"""

import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import TypeVar

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.protocol.base import TransportError
from edgekube.protocol.wire import VERSION, Envelope, MessageKind

B = TypeVar("B")

COMPRESSION_THRESHOLD_BYTES = 1024
"""A body that is larger than this is compressed."""
MAX_BODY_BYTES = 16 << 20
"""The maximum size of a body after decompression, which protects against decompression bombs."""
MAX_EPOCH_LENGTH = 64
MAX_FORMER_EPOCHS = 8
"""The number of earlier epochs that a receiver remembers, so that a late message from one of them is not
mistaken for a new epoch.
"""


class MalformedMessage(TransportError):
    """A received message cannot be decoded, or its body has the wrong type for its kind."""


class ReceiveResult(Enum):
    """Whether a received message is in order, is a duplicate, or follows a gap or a restart."""

    ACCEPT = "accept"
    DUPLICATE = "duplicate"
    """The message was already received, was overtaken, or is left over from an earlier epoch. Drop it."""
    GAP = "gap"
    """An earlier message is missing. Use this one, and request a resync."""
    NEW_EPOCH = "new epoch"
    """The sender has restarted. Use the message, and request a resync."""


@dataclass(slots=True)
class SequenceSender:
    """Assigns consecutive sequence numbers to outgoing messages and encodes them."""

    epoch: str
    seq: int = 0

    def encode(self, kind: MessageKind, body: object = None) -> bytes:
        """Encode a message with the next sequence number."""
        self.seq += 1
        return encode(self.epoch, self.seq, kind, body)

    def wrap(self, kind: int, raw: bytes) -> Envelope:
        """Add the header fields, including the next sequence number, to an encoded message body."""
        self.seq += 1
        return Envelope(VERSION, self.epoch, self.seq, kind, raw)


@dataclass(slots=True)
class SequenceReceiver:
    """Detects gaps, duplicates and sender restarts from the numbering of incoming messages."""

    epoch: str = ""
    seq: int = 0
    duplicates: int = 0
    """The number of messages that were dropped as duplicates."""
    _former: dict[str, int] = field(default_factory=dict)
    """The last sequence number of each earlier epoch."""

    def receive(self, envelope: Envelope) -> ReceiveResult:
        """Record a message's sequence number, and classify the message.

        The result shows whether the message is in order, is a duplicate, follows a gap or comes from a
        restarted sender.
        """
        if envelope.epoch != self.epoch:
            return self._follow_epoch(envelope)
        if envelope.seq <= self.seq:
            self.duplicates += 1
            return ReceiveResult.DUPLICATE
        result = ReceiveResult.ACCEPT if envelope.seq == self.seq + 1 else ReceiveResult.GAP
        self.seq = envelope.seq
        return result

    def _follow_epoch(self, envelope: Envelope) -> ReceiveResult:
        """Start tracking a different epoch, unless this is a late message from an old one.

        An epoch is an ID that changes whenever the sender restarts its numbering. A message from an old epoch
        can have a higher sequence number than any received before in that epoch. Its sender is then still
        running, so that epoch is tracked again.
        """
        if envelope.seq <= self._former.get(envelope.epoch, 0):
            self.duplicates += 1
            return ReceiveResult.DUPLICATE
        if self.epoch:
            self._former[self.epoch] = self.seq
            while len(self._former) > MAX_FORMER_EPOCHS:
                del self._former[next(iter(self._former))]
        self._former.pop(envelope.epoch, None)
        self.epoch = envelope.epoch
        self.seq = envelope.seq
        return ReceiveResult.NEW_EPOCH

    def reset(self) -> None:
        """Treat the next message as the start of the sequence.

        Call this when the node and the server begin to resynchronize their state.
        """
        self.epoch = ""
        self.seq = 0
        self._former.clear()


def encode(epoch: str, seq: int, kind: MessageKind, body: object = None) -> bytes:
    """Encode one message, and compress its body if it is large.

    Args:
        epoch: An ID that changes whenever the sender restarts its numbering.
        seq: The message's sequence number, counted from 1 within that epoch.
        kind: The kind of message.
        body: A Struct from `protocol.wire`, or None for an empty body.
    """
    raw = b"" if body is None else msgspec.msgpack.encode(body)
    return msgspec.msgpack.encode(Envelope(VERSION, epoch, seq, *compress(kind, raw)))


def compress(kind: int, raw: bytes) -> tuple[int, bytes]:
    """Compress a message body if it is large, and return the message kind and the body.

    The returned kind number is negative if the body was compressed.
    """
    if len(raw) <= COMPRESSION_THRESHOLD_BYTES:
        return int(kind), raw
    # Size zlib's tables to the body. Allocating the largest ones takes longer than compressing a pod.
    bits = min((len(raw) + 262).bit_length(), zlib.MAX_WBITS)
    packer = zlib.compressobj(6, wbits=bits, memLevel=bits - 7)
    return -kind, packer.compress(raw) + packer.flush()


def decode(payload: bytes, *, limit: int = MAX_BODY_BYTES) -> Envelope:
    """Decode a received message's envelope, and decompress the body if necessary.

    On the wire, a negative message kind marks a compressed body. The returned kind is always positive.

    Raises:
        MalformedMessage: The payload is invalid, or the body decompresses to more than `limit` bytes.
    """
    try:
        envelope = decode_msgpack(payload, Envelope)
    except MalformedData as error:
        raise MalformedMessage(f"an MQTT message has an invalid envelope: {error}") from error
    if envelope.version != VERSION:
        raise MalformedMessage(f"unsupported protocol version {envelope.version}, expected {VERSION}")
    if len(envelope.epoch) > MAX_EPOCH_LENGTH:
        raise MalformedMessage("the epoch field of the message envelope is too long")
    if envelope.kind >= 0:
        return envelope
    try:
        body = inflate(envelope.body, limit)
    except MalformedData as error:
        raise MalformedMessage(str(error)) from error
    return Envelope(envelope.version, envelope.epoch, envelope.seq, -envelope.kind, body)


def decode_body(envelope: Envelope, body_type: type[B]) -> B:
    """Decode the body of a received message as `body_type`.

    Raise MalformedMessage if the body does not match that type.
    """
    try:
        return decode_msgpack(envelope.body, body_type)
    except MalformedData as error:
        raise MalformedMessage(
            f"cannot decode the body of a message of kind {envelope.kind}: {error}"
        ) from error


@dataclass(slots=True)
class MessageDispatcher:
    """Passes each message to the handler that is registered for its kind.

    Malformed messages and unknown kinds are counted and dropped without an exception.
    """

    malformed: int = 0
    unknown_kinds: int = 0
    _handlers: dict[int, Callable[[Envelope], None]] = field(default_factory=dict)

    def register(self, kind: MessageKind, body_type: type[B], handler: Callable[[Envelope, B], None]) -> None:
        """Register the handler for one kind of message.

        Args:
            kind: The kind of message.
            body_type: The Struct type into which the body is decoded.
            handler: Called with the envelope and the decoded body.
        """

        def serve(envelope: Envelope) -> None:
            handler(envelope, decode_body(envelope, body_type))

        self._handlers[int(kind)] = serve

    def decode(self, payload: bytes) -> Envelope | None:
        """Decode the envelope (header fields and encoded body) of a received message.

        If the payload is malformed, increment the `malformed` counter and return None.
        """
        try:
            return decode(payload)
        except MalformedMessage:
            self.malformed += 1
            return None

    def dispatch(self, envelope: Envelope) -> None:
        """Call the handler that is registered for the received message's kind."""
        handler = self._handlers.get(envelope.kind)
        if handler is None:
            self.unknown_kinds += 1
            return
        try:
            handler(envelope)
        except MalformedMessage:
            self.malformed += 1

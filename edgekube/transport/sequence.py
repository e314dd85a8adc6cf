"""
Numbered sequences over messages that may be lost, repeated or overtaken.

A sender numbers what it says on one topic from 1, under an epoch that names its run. A receiver
decides per message; it keeps no copies: what is missing is made good by a resync, whose digest is
compared with what is there. Pure: no clock, no I/O.
"""

import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import TypeVar

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.transport.base import TransportError
from edgekube.transport.wire import VERSION, Envelope, MessageKind

B = TypeVar("B")

COMPRESSION_THRESHOLD_BYTES = 1024
"""Bytes of a body above which it is compressed."""
MAX_BODY_BYTES = 16 << 20
"""Bytes a body may have after decompression; a bomb is malformed."""
MAX_EPOCH_LENGTH = 64
MAX_FORMER_EPOCHS = 8
"""Former epochs remembered, so that a message left over from one is not taken for a new one."""


class MalformedMessage(TransportError):
    """The payload is no envelope, or its body is not what its kind says."""


class ReceiveResult(Enum):
    """What a receiver makes of a message."""

    ACCEPT = "accept"
    DUPLICATE = "duplicate"
    """Seen, overtaken, or left over from an earlier epoch: drop it."""
    GAP = "gap"
    """Use it, and ask for a resync: something before it is missing."""
    NEW_EPOCH = "new epoch"
    """Use it, and ask for a resync: the sender started anew."""


@dataclass(slots=True)
class SequenceSender:
    """Numbers and encodes one sequence."""

    epoch: str
    seq: int = 0

    def encode(self, kind: MessageKind, body: object = None) -> bytes:
        """Return the next message of the sequence."""
        self.seq += 1
        return encode(self.epoch, self.seq, kind, body)

    def wrap(self, kind: int, raw: bytes) -> Envelope:
        """Return the next message of the sequence, around a body that is encoded already."""
        self.seq += 1
        return Envelope(VERSION, self.epoch, self.seq, kind, raw)


@dataclass(slots=True)
class SequenceReceiver:
    """Follows one sequence."""

    epoch: str = ""
    seq: int = 0
    duplicates: int = 0
    """Messages that were dropped as duplicates."""
    _former: dict[str, int] = field(default_factory=dict)
    """Epochs followed before, and how far."""

    def receive(self, envelope: Envelope) -> ReceiveResult:
        """Return what to do with a message, and remember it."""
        if envelope.epoch != self.epoch:
            return self._follow_epoch(envelope)
        if envelope.seq <= self.seq:
            self.duplicates += 1
            return ReceiveResult.DUPLICATE
        verdict = ReceiveResult.ACCEPT if envelope.seq == self.seq + 1 else ReceiveResult.GAP
        self.seq = envelope.seq
        return verdict

    def _follow_epoch(self, envelope: Envelope) -> ReceiveResult:
        """Follow another epoch. One that was followed before may be a leftover, or the one that lives after all."""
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
        """Take whatever comes next as the start: a resync is under way."""
        self.epoch = ""
        self.seq = 0
        self._former.clear()


def encode(epoch: str, seq: int, kind: MessageKind, body: object = None) -> bytes:
    """Return one message; `body` is a wire Struct, or None for an empty one."""
    raw = b"" if body is None else msgspec.msgpack.encode(body)
    return msgspec.msgpack.encode(Envelope(VERSION, epoch, seq, *compress(kind, raw)))


def compress(kind: int, raw: bytes) -> tuple[int, bytes]:
    """Return kind and body as they travel."""
    if len(raw) <= COMPRESSION_THRESHOLD_BYTES:
        return int(kind), raw
    # Tables of the body's size: setting up the largest takes longer than packing a pod.
    bits = min((len(raw) + 262).bit_length(), zlib.MAX_WBITS)
    packer = zlib.compressobj(6, wbits=bits, memLevel=bits - 7)
    return -kind, packer.compress(raw) + packer.flush()


def decode(payload: bytes, *, limit: int = MAX_BODY_BYTES) -> Envelope:
    """Return the envelope, its body decompressed, of `limit` bytes at most, and its kind positive; raises MalformedMessage."""
    try:
        envelope = decode_msgpack(payload, Envelope)
    except MalformedData as error:
        raise MalformedMessage(f"no envelope: {error}") from error
    if envelope.version != VERSION:
        raise MalformedMessage(f"version {envelope.version}, not {VERSION}")
    if len(envelope.epoch) > MAX_EPOCH_LENGTH:
        raise MalformedMessage("the epoch is too long")
    if envelope.kind >= 0:
        return envelope
    try:
        body = inflate(envelope.body, limit)
    except MalformedData as error:
        raise MalformedMessage(str(error)) from error
    return Envelope(envelope.version, envelope.epoch, envelope.seq, -envelope.kind, body)


def decode_body(envelope: Envelope, shape: type[B]) -> B:
    """Return the decoded body; raises MalformedMessage."""
    try:
        return decode_msgpack(envelope.body, shape)
    except MalformedData as error:
        raise MalformedMessage(f"kind {envelope.kind}: {error}") from error


@dataclass(slots=True)
class MessageDispatcher:
    """Kind → handler; malformed bodies and unknown kinds are counted, never raised."""

    malformed: int = 0
    unknown_kinds: int = 0
    _handlers: dict[int, Callable[[Envelope], None]] = field(default_factory=dict)

    def register(self, kind: MessageKind, shape: type[B], handler: Callable[[Envelope, B], None]) -> None:
        """Call `handler(envelope, body)` for messages of `kind`."""

        def serve(envelope: Envelope) -> None:
            handler(envelope, decode_body(envelope, shape))

        self._handlers[int(kind)] = serve

    def decode(self, payload: bytes) -> Envelope | None:
        """Return the envelope of a payload, None when it is malformed."""
        try:
            return decode(payload)
        except MalformedMessage:
            self.malformed += 1
            return None

    def dispatch(self, envelope: Envelope) -> None:
        """Call the handler of the envelope's kind."""
        row = self._handlers.get(envelope.kind)
        if row is None:
            self.unknown_kinds += 1
            return
        try:
            row(envelope)
        except MalformedMessage:
            self.malformed += 1

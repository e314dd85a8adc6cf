"""Tests for message encoding and sequence numbers, and for recovery from network faults by a resync."""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.protocol.sequence import (
    MalformedMessage,
    ReceiveResult,
    SequenceReceiver,
    SequenceSender,
    decode,
    decode_body,
    encode,
)
from edgekube.protocol.wire import VERSION, Envelope, MessageKind, ObjectDelta, Objects, SnapshotEnd


def test_only_large_messages_between_server_and_node_are_compressed():
    small = Objects((ObjectDelta("v1/pods", "d", "a", "1", b"{}"),))
    large = Objects((ObjectDelta("v1/pods", "d", "a", "1", b"x" * 5000),))
    plain = encode("e", 1, MessageKind.OBJECTS, small)
    packed = encode("e", 2, MessageKind.OBJECTS, large)
    assert len(packed) < 500
    assert msgspec.msgpack.decode(plain)[3] == 1
    assert msgspec.msgpack.decode(packed)[3] == -1
    assert decode_body(decode(plain), Objects) == small
    assert decode_body(decode(packed), Objects) == large


def test_message_receiver_detects_duplicates_sequence_gaps_and_new_sender_sessions():
    receiver = SequenceReceiver()

    def receive(epoch, seq):
        return receiver.receive(Envelope(VERSION, epoch, seq, 1, b""))

    assert receive("a", 5) is ReceiveResult.NEW_EPOCH
    assert receive("a", 6) is ReceiveResult.ACCEPT
    assert receive("a", 6) is ReceiveResult.DUPLICATE
    assert receive("a", 9) is ReceiveResult.GAP
    assert receive("a", 8) is ReceiveResult.DUPLICATE
    assert receive("b", 1) is ReceiveResult.NEW_EPOCH
    assert receive("a", 9) is ReceiveResult.DUPLICATE
    assert receive("b", 2) is ReceiveResult.ACCEPT
    assert receive("a", 10) is ReceiveResult.NEW_EPOCH
    assert receive("b", 3) is ReceiveResult.NEW_EPOCH


@given(st.binary(max_size=200))
def test_decoding_arbitrary_bytes_returns_a_transport_message_or_raises_malformed_message_error(payload):
    try:
        envelope = decode(payload)
    except MalformedMessage:
        return
    assert isinstance(envelope, Envelope)


@pytest.mark.parametrize(
    "body",
    [b"not zlib", zlib.compress(b"x" * 100)[:-5], zlib.compress(bytes(17 << 20))],
    ids=["junk", "cut", "bomb"],
)
def test_corrupt_truncated_or_oversized_compressed_message_body_is_rejected(body):
    with pytest.raises(MalformedMessage):
        decode(msgspec.msgpack.encode(Envelope(VERSION, "e", 1, -1, body)))


def test_transport_message_with_an_unknown_protocol_version_or_invalid_body_is_rejected():
    with pytest.raises(MalformedMessage):
        decode(msgspec.msgpack.encode(Envelope(VERSION + 1, "e", 1, 1, b"")))
    with pytest.raises(MalformedMessage):
        decode_body(Envelope(VERSION, "e", 1, 1, b"\xc1"), Objects)


class Node:
    """A minimal receiver that skips duplicates, checks digests and notes when it needs a resync."""

    def __init__(self):
        self.receiver = SequenceReceiver()
        self.versions = {}
        self.needs_resync = False

    def receive(self, payload):
        envelope = decode(payload)
        verdict = self.receiver.receive(envelope)
        if verdict is ReceiveResult.DUPLICATE:
            return
        if verdict is not ReceiveResult.ACCEPT:
            self.needs_resync = True
        if envelope.kind == MessageKind.OBJECTS:
            for delta in decode_body(envelope, Objects).deltas:
                self.versions.pop(delta.key, None)
                if delta.raw:
                    self.versions[delta.key] = delta.version
        if envelope.kind == MessageKind.SNAPSHOT_END:
            digest = decode_body(envelope, SnapshotEnd).digest
            self.versions = {key: version for key, version in self.versions.items() if key in digest}
            self.needs_resync = self.versions != digest


CHANGES = st.lists(
    st.tuples(
        st.sampled_from("abcd"),
        st.integers(0, 3),
        st.sampled_from(["keep", "drop", "twice", "late", "epoch"]),
    ),
    max_size=40,
)


@given(CHANGES, st.randoms(use_true_random=False))
def test_resync_restores_state_after_dropped_duplicated_and_reordered_messages(changes, random):
    expected = {}
    sender = SequenceSender("0")
    node = Node()
    late = []
    for number, (name, version, fault) in enumerate(changes):
        if fault == "epoch":
            sender = SequenceSender(str(number + 1))
        delta = ObjectDelta("v1/pods", "d", name, f"{number}-{version}", b"{}" if version else b"")
        expected.pop(delta.key, None)
        if version:
            expected[delta.key] = delta.version
        payload = sender.encode(MessageKind.OBJECTS, Objects((delta,)))
        if fault == "late":
            late.append(payload)
        elif fault != "drop":
            for _ in range(2 if fault == "twice" else 1):
                node.receive(payload)
        if late and random.random() < 0.3:
            node.receive(late.pop(random.randrange(len(late))))
    for payload in late:
        node.receive(payload)
    # The connection works again. The next message reveals whether anything is missing.
    node.receive(sender.encode(MessageKind.HELLO))
    assert node.needs_resync or node.versions == expected
    for _ in range(3):
        if not node.needs_resync:
            break
        missing = [k for k, v in expected.items() if node.versions.get(k) != v]
        deltas = tuple(ObjectDelta(*key.rsplit("/", 2), expected[key], b"{}") for key in missing)
        node.receive(sender.encode(MessageKind.OBJECTS, Objects(deltas)))
        node.receive(sender.encode(MessageKind.SNAPSHOT_END, SnapshotEnd(expected, b"", 0)))
    assert node.versions == expected

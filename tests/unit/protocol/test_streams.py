"""Tests for streams between the server and a node, over an in-memory broker."""

import asyncio
import tracemalloc
from contextlib import asynccontextmanager

import msgspec
import pytest

from edgekube.api.errors import ServiceUnavailable, Timeout
from edgekube.lib.errors import EdgekubeError
from edgekube.protocol.base import STDIN, STDOUT, Message, StreamClosed, StreamRequest
from edgekube.protocol.framed_stream import MAX_FRAME_BYTES, WINDOW_BYTES, Frame, FrameType, decode_frame
from edgekube.protocol.streams import NodeStreamGateway, StreamServer
from edgekube.protocol.topics import Topics
from edgekube.testing.transport import MemoryBroker, MemoryTransport

TIMEOUT_SECONDS = 20
TOPICS = Topics("c")
REQUEST = StreamRequest(kind="exec", namespace="default", pod="p", uid="u")


class StreamPair:
    """A stream gateway and one node's stream server, connected by an in-memory broker."""

    def __init__(self):
        self.broker = MemoryBroker()
        self.largest = 0
        self.broker.taps.append(
            lambda _sender, m: setattr(self, "largest", max(self.largest, len(m.payload)))
        )
        self.tasks = []

    def start(self, handler, *, open_timeout=TIMEOUT_SECONDS):
        hub = MemoryTransport(self.broker, client_id="hub", will=Message(TOPICS.hub_will, b""))
        node = MemoryTransport(self.broker, client_id="n1", will=Message(TOPICS.node_will("n1"), b""))
        self.gateway = NodeStreamGateway(hub, TOPICS, open_timeout=open_timeout)
        self.acceptor = StreamServer(node, TOPICS, "n1", handler)
        self.tasks = [asyncio.create_task(x.run()) for x in (hub, node, self.gateway, self.acceptor)]

    async def open(self):
        return await asyncio.wait_for(self.gateway.open("n1", REQUEST), TIMEOUT_SECONDS)

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


@asynccontextmanager
async def running_pair(handler, **options):
    pair = StreamPair()
    pair.start(handler, **options)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    try:
        yield pair
    finally:
        await pair.stop()


async def receive(stream):
    return await asyncio.wait_for(stream.receive(), TIMEOUT_SECONDS)


async def echo(_request, stream):
    while (frame := await stream.receive()) is not None:
        _channel, data = frame
        await stream.send(STDOUT, data)
        if not data:
            return


async def test_stream_between_server_and_node_carries_data_both_ways_and_closes_cleanly():
    async with running_pair(echo) as pair:
        stream = await pair.open()
        await stream.send(STDIN, b"hello")
        await stream.send(STDIN, b"")
        assert [await receive(stream) for _ in range(3)] == [(STDOUT, b"hello"), (STDOUT, b""), None]
        with pytest.raises(StreamClosed):
            await stream.send(STDIN, b"too late")
        assert len(pair.gateway) == len(pair.acceptor) == 0


async def test_exception_in_a_stream_handler_on_a_node_reaches_the_server_as_the_close_reason():
    async def broken(_request, _stream):
        raise RuntimeError("no such container")

    async with running_pair(broken) as pair:
        stream = await pair.open()
        with pytest.raises(StreamClosed, match="no such container"):
            await receive(stream)


async def test_data_that_a_node_streams_to_the_server_before_an_error_is_delivered_before_the_error():
    async def handler(_request, stream):
        await stream.send(STDOUT, b"some")
        raise RuntimeError("then broken")

    async with running_pair(handler) as pair:
        stream = await pair.open()
        assert await receive(stream) == (STDOUT, b"some")
        with pytest.raises(StreamClosed, match="then broken"):
            await receive(stream)


async def test_large_stream_from_a_node_to_a_slow_reader_stays_ordered_and_obeys_flow_control():
    total = 50 << 20
    block = bytes(range(256)) * 400
    ahead = 0
    state = {"sent": 0, "read": 0}

    async def source(_request, stream):
        while state["sent"] < total:
            await stream.send(STDOUT, block)
            state["sent"] += len(block)
        await stream.send(STDOUT, b"")

    async with running_pair(source) as pair:
        stream = await pair.open()
        position = 0
        while (frame := await receive(stream)) is not None and frame[1]:
            data = frame[1]
            offset = position % len(block)
            assert data == (block * 2)[offset : offset + len(data)]
            position += len(data)
            ahead = max(ahead, state["sent"] - position)
            if position % 7 == 0:
                await asyncio.sleep(0)
        assert position == state["sent"] >= total
        assert ahead <= WINDOW_BYTES + len(block)
        assert pair.largest <= MAX_FRAME_BYTES + 100


async def test_stalled_reader_of_one_stream_from_a_node_does_not_block_other_streams():
    sent = {"a": 0, "b": 0}

    async def source(_request, stream):
        name = "a" if not sent["a"] else "b"
        for _ in range(200):
            await stream.send(STDOUT, bytes(MAX_FRAME_BYTES))
            sent[name] += MAX_FRAME_BYTES

    async with running_pair(source) as pair:
        stuck = await pair.open()
        while sent["a"] < WINDOW_BYTES - 2 * MAX_FRAME_BYTES:
            await asyncio.sleep(0)
        other = await pair.open()
        received_bytes = 0
        while (frame := await receive(other)) is not None:
            received_bytes += len(frame[1])
        assert received_bytes == 200 * MAX_FRAME_BYTES
        assert sent["a"] <= WINDOW_BYTES
        await stuck.close()


async def test_flow_control_of_a_stream_from_a_node_also_limits_empty_frames():
    sent = 0

    async def source(_request, stream):
        nonlocal sent
        while True:
            await stream.send(STDOUT, b"")
            sent += 1

    async with running_pair(source) as pair:
        stream = await pair.open()
        await asyncio.sleep(0.1)
        assert 0 < sent <= WINDOW_BYTES // 64
        await stream.close("enough")


@pytest.mark.parametrize(
    "frames",
    [
        [Frame(n, FrameType.DATA, STDOUT, bytes(MAX_FRAME_BYTES)) for n in range(2, 30)],
        [Frame(2, FrameType.DATA, 77, b"x")],
        [Frame(2, FrameType.CREDIT, 1 << 60)],
        [Frame(2, FrameType.CREDIT, -1)],
    ],
    ids=["more-than-the-window", "channel", "credit", "debt"],
)
async def test_server_closes_a_stream_when_the_node_violates_the_streaming_protocol(frames):
    async def idle(_request, stream):
        await stream.ended.wait()

    async with running_pair(idle) as pair:
        stream = await pair.open()
        for frame in frames:
            payload = msgspec.msgpack.encode(frame)
            pair.broker.route("n1", Message(stream._topic.removesuffix("in") + "out", payload))
        await asyncio.wait_for(stream.ended.wait(), TIMEOUT_SECONDS)
        assert stream._inbox_bytes <= WINDOW_BYTES + MAX_FRAME_BYTES + 64


@pytest.mark.parametrize(
    "payload",
    [
        msgspec.msgpack.encode([1, 3, 1, bytes((4 << 20) + 1)]),
        msgspec.msgpack.encode([1, 3, 1, b"", [[]] * 1000]),
        msgspec.msgpack.encode([1, 3, 1, "text"]),
        msgspec.msgpack.encode([1, 3, True, b""]),
        msgspec.msgpack.encode([1, 3, 1, b""]) + b"\0",
        b"\x94" * 100_000,
        b"\x94\x01\x03\x01\xc6\xff\xff\xff\xff",
        b"",
    ],
    ids=["large", "extra-field", "text", "boolean", "trailing-data", "nested", "false-length", "empty"],
)
def test_malformed_frame_is_dropped(payload):
    assert decode_frame(Message("topic", payload)) is None


def test_nested_arrays_in_a_frame_are_not_built():
    assert decode_frame(Message("topic", Frame(1, FrameType.ACCEPT).encode()))  # This imports msgpack.
    tree = []
    for _ in range(9):
        tree = [tree] * 4
    payload = msgspec.msgpack.encode(tree)
    tracemalloc.start()
    try:
        assert decode_frame(Message("topic", payload)) is None
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 * len(payload)


async def test_closing_a_stream_on_the_server_cancels_its_unresponsive_handler_on_the_node(monkeypatch):
    monkeypatch.setattr("edgekube.protocol.streams.HANDLER_GRACE_SECONDS", 0.01)
    cancelled = asyncio.Event()

    async def unresponsive(_request, _stream):
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async with running_pair(unresponsive) as pair:
        stream = await pair.open()
        await stream.close("the client went away")
        await asyncio.wait_for(cancelled.wait(), TIMEOUT_SECONDS)


@pytest.mark.parametrize("client_id", ["n1", "hub"])
async def test_mqtt_broker_disconnect_closes_both_ends_of_a_stream(client_id):
    ended = asyncio.Queue()

    async def handler(_request, stream):
        try:
            await stream.receive()
        except StreamClosed as error:
            ended.put_nowait(error.reason)

    async with running_pair(handler) as pair:
        stream = await pair.open()
        pair.broker.disconnect(client_id)
        with pytest.raises(StreamClosed):
            await receive(stream)
        assert await asyncio.wait_for(ended.get(), TIMEOUT_SECONDS)
        assert len(pair.gateway) == len(pair.acceptor) == 0


async def test_stream_between_server_and_node_is_closed_when_a_frame_is_lost():
    ended = asyncio.Queue()

    async def handler(_request, stream):
        try:
            for number in range(3):
                await stream.send(STDOUT, b"%d" % number)
            await stream.receive()
        except StreamClosed as error:
            ended.put_nowait(error.reason)

    async with running_pair(handler) as pair:
        lost = []

        def loses(message):
            if message.payload.endswith(b"1") and not lost:
                lost.append(message)
                return True
            return False

        pair.broker.drops = loses
        stream = await pair.open()
        assert await receive(stream) == (STDOUT, b"0")
        with pytest.raises(StreamClosed, match="lost"):
            await receive(stream)
        await stream.close()
        assert "lost" in await asyncio.wait_for(ended.get(), TIMEOUT_SECONDS)


async def test_node_gets_an_unknown_stream_error_when_it_sends_on_a_stream_that_the_server_closed():
    ended = asyncio.Queue()

    async def handler(_request, stream):
        try:
            while True:
                await stream.send(STDOUT, bytes(MAX_FRAME_BYTES))
                await asyncio.sleep(0)
        except StreamClosed as error:
            ended.put_nowait(error.reason)

    async with running_pair(handler) as pair:
        stream = await pair.open()
        pair.broker.drops = lambda m: m.topic.endswith("/in")  # The close frame is lost.
        await stream.close()
        await asyncio.sleep(0)
        pair.broker.drops = lambda _m: False
        assert await asyncio.wait_for(ended.get(), TIMEOUT_SECONDS) == "unknown stream"


async def test_stream_to_a_node_fails_if_the_node_is_offline_and_times_out_if_it_is_unresponsive():
    async with running_pair(echo, open_timeout=0.1) as pair:
        pair.gateway._is_connected = lambda node: node != "n2"
        with pytest.raises(ServiceUnavailable):
            await pair.gateway.open("n2", REQUEST)
        with pytest.raises(Timeout):
            await pair.gateway.open("n3", REQUEST)
        assert len(pair.gateway) == 0


@pytest.mark.attack("user", "exhausts memory and streams through port forwarding")
@pytest.mark.looptime
async def test_one_namespace_cannot_use_up_all_exec_and_log_streams_of_a_node():
    async with running_pair(echo) as pair:
        for _ in range(192):
            await pair.open()
        with pytest.raises(EdgekubeError, match="for this namespace"):
            await pair.open()
        await pair.gateway.open("n1", StreamRequest(kind="exec", namespace="other", pod="p", uid="u"))

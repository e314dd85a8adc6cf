"""Tests the gRPC client and server, with grpcio as the peer."""

import asyncio
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated

import grpc as grpcio
import pytest

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.protobuf import Message, decode, encode
from edgekube.lib.net import grpc

LARGEST = grpc.MAX_MESSAGE_BYTES - 4
"""The size of a Blob's data at which the message, with its tag and length, reaches the limit."""


class Size(Message, frozen=True):
    size: Annotated[int, 1] = 0


class Blob(Message, frozen=True):
    data: Annotated[bytes, 1] = b""


@pytest.fixture
def socket():
    # The path of pytest's tmp_path can be too long for a Unix socket.
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder) / "socket"


@pytest.fixture
def server(socket):
    finished = threading.Event()

    def get(request, _context):
        return encode(Blob(bytes(decode(request, Size).size)))

    def repeat(request, context):
        for _ in range(5):
            yield get(request, context)

    def hang(_request, _context):
        yield b""
        finished.wait()

    handlers = {
        "Get": grpcio.unary_unary_rpc_method_handler(get),
        "Fail": grpcio.unary_unary_rpc_method_handler(
            lambda _, context: context.abort(grpcio.StatusCode.NOT_FOUND, "no café")
        ),
        "Repeat": grpcio.unary_stream_rpc_method_handler(repeat),
        "Hang": grpcio.unary_stream_rpc_method_handler(hang),
    }
    running = grpcio.server(ThreadPoolExecutor(2), [grpcio.method_handlers_generic_handler("Test", handlers)])
    running.add_insecure_port(f"unix:{socket}")
    running.start()
    yield running
    finished.set()
    running.stop(0).wait()


@pytest.mark.parametrize(("excess", "reason"), [(1, "is larger than"), (8 << 20, "sent too much data")])
async def test_grpc_client_limits_the_reply_size(server, socket, excess, reason):
    assert len((await grpc.call(socket, "/Test/Get", Size(LARGEST), reply=Blob)).data) == LARGEST
    with pytest.raises(grpc.TransportError, match=reason):
        await grpc.call(socket, "/Test/Get", Size(LARGEST + excess), reply=Blob)


async def test_grpc_size_limit_applies_to_each_reply_of_a_stream(server, socket):
    replies = []
    await grpc.watch(socket, "/Test/Repeat", request=Size(LARGEST), reply=Blob, on_reply=replies.append)
    assert [len(reply.data) for reply in replies] == [LARGEST] * 5


@pytest.mark.parametrize(
    ("method", "message"),
    [("Fail", "code = NotFound desc = no café"), ("Missing", "code = Unimplemented")],
)
async def test_grpc_client_reports_the_status_of_a_failed_call(server, socket, method, message):
    with pytest.raises(grpc.RpcError, match=message):
        await grpc.call(socket, f"/Test/{method}", Message(), reply=Message)


async def test_grpc_call_fails_when_its_deadline_is_exceeded(server, socket):
    with pytest.raises(grpc.RpcError, match="DeadlineExceeded"):
        await grpc.call(socket, "/Test/Hang", Message(), reply=Message, seconds=0.1)


async def test_broken_grpc_stream_does_not_cancel_the_calling_task(server, socket):
    with pytest.raises(grpc.RpcError):
        await grpc.watch(
            socket, "/Test/Hang", request=Message(), reply=Message, on_reply=lambda _: server.stop(0)
        )
    assert asyncio.current_task().cancelling() == 0


async def test_missing_grpc_socket_is_reported_as_unavailable(socket):
    with pytest.raises(grpc.TransportError, match="code = Unavailable"):
        await grpc.call(socket, "/Test/Get", Message(), reply=Message)


@pytest.mark.parametrize(
    ("method", "size", "code", "details"),
    [
        ("Measure", 0, grpcio.StatusCode.UNKNOWN, "the blob is empty"),
        ("Measure", LARGEST + 1, grpcio.StatusCode.UNKNOWN, "is larger than"),
        ("Measure", 2 << 20, grpcio.StatusCode.UNAVAILABLE, ""),
        ("Missing", 1, grpcio.StatusCode.UNIMPLEMENTED, ""),
    ],
)
async def test_grpc_server_serves_valid_calls_and_rejects_invalid_ones(socket, method, size, code, details):
    def measure(body):
        if not (data := decode(body, Blob).data):
            raise EdgekubeError("the blob is empty")
        return Size(len(data))

    def client():
        with grpcio.insecure_channel(f"unix:{socket}") as channel:
            assert decode(channel.unary_unary("/Test/Measure")(encode(Blob(b"abc"))), Size) == Size(3)
            with pytest.raises(grpcio.RpcError) as failure:
                channel.unary_unary(f"/Test/{method}")(encode(Blob(bytes(size))))
        return failure.value

    async with asyncio.TaskGroup() as group:

        def connected(reader, writer):
            group.create_task(grpc.serve(reader, writer, methods={"/Test/Measure": measure}))

        async with await asyncio.start_unix_server(connected, socket):
            error = await asyncio.to_thread(client)
    assert error.code() == code
    assert details in error.details()

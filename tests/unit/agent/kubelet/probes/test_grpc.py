"""Test gRPC probes against an independent HTTP/2 implementation (h2) and broken servers."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded

from edgekube.agent.kubelet.probes.check import ProbeTarget, check
from edgekube.api.types import core_v1
from edgekube.testing.runtime import FakeRuntime

FAILED = "error: health rpc probe failed: rpc error: code ="
GRPC_HEADERS = [(":status", "200"), ("content-type", "application/grpc")]


@asynccontextmanager
async def serving(handle):
    """Serve on a free port, yield the port, and close all connections on exit."""
    connection_tasks = set()

    async def handle_connection(reader, writer):
        connection_tasks.add(asyncio.current_task())
        try:
            with suppress(ConnectionError):
                await handle(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(handle_connection, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]
        await asyncio.sleep(0)
        for task in connection_tasks:
            task.cancel()
        await asyncio.gather(*connection_tasks, return_exceptions=True)


def health_server(received, reply):
    """Return a handler that appends requests to `received` and calls `reply(connection, stream)`."""

    async def handle(reader, writer):
        connection = H2Connection(config=H2Configuration(client_side=False))
        connection.initiate_connection()
        connection.ping(b"12345678")
        writer.write(connection.data_to_send())
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, RequestReceived):
                    received.append({name.decode(): value.decode() for name, value in event.headers})
                elif isinstance(event, DataReceived):
                    received.append(event.data)
                elif isinstance(event, StreamEnded):
                    reply(connection, event.stream_id)
            writer.write(connection.data_to_send())

    return handle


def reply_with_body(body, *, padding=None):
    def reply(connection, stream):
        connection.send_headers(stream, GRPC_HEADERS)
        connection.send_data(stream, b"\x00" + len(body).to_bytes(4, "big"), pad_length=padding)
        connection.send_data(stream, body, pad_length=padding)
        connection.send_headers(stream, [("grpc-status", "0")], end_stream=True)

    return reply


def reply_and_send_goaway(connection, stream):
    reply_with_body(b"\x08\x01")(connection, stream)
    connection.close_connection()


def reply_with_trailers(*headers):
    return lambda connection, stream: connection.send_headers(
        stream, [*GRPC_HEADERS, *headers], end_stream=True
    )


async def probe(port, service=""):
    action = core_v1.GRPCAction(port=port, service=service)
    target = ProbeTarget(container=core_v1.Container(name="main"), id="c1", address="127.0.0.1")
    return await check(core_v1.Probe(grpc=action, timeout_seconds=5), target, FakeRuntime().sessions)


@pytest.mark.parametrize(
    ("reply", "success", "output"),
    [
        (reply_with_body(b"\x08\x01"), True, "service healthy"),
        (reply_with_body(b"\x08\x01", padding=7), True, "service healthy"),
        (reply_and_send_goaway, True, "service healthy"),
        (reply_with_body(b"\x08\x02"), False, 'service unhealthy (responded with "NOT_SERVING")'),
        (reply_with_body(b""), False, 'service unhealthy (responded with "UNKNOWN")'),
        (
            reply_with_body(b"\x0a\x01x"),
            False,
            (
                f"{FAILED} Unavailable desc = not a HealthCheckResponse: "
                "a protobuf field has the wrong wire type"
            ),
        ),
        (
            reply_with_trailers(("grpc-status", "12"), ("grpc-message", "unknown service")),
            False,
            (
                "error: this server does not implement the grpc health protocol "
                "(grpc.health.v1.Health): unknown service"
            ),
        ),
        (
            reply_with_trailers(("grpc-status", "14"), ("grpc-message", "busy")),
            False,
            f"{FAILED} Unavailable desc = busy",
        ),
        (
            reply_with_trailers(),
            False,
            f"{FAILED} Unknown desc = the gRPC response stream ended without a status",
        ),
        (
            lambda c, s: c.reset_stream(s, 7),
            False,
            f"{FAILED} Unavailable desc = Stream reset by remote party, error_code: 7",
        ),
    ],
)
async def test_grpc_probe_maps_server_responses_to_results(reply, success, output):
    async with serving(health_server([], reply)) as port:
        found = await probe(port)
    assert (found.success, found.output) == (success, output)


@pytest.mark.parametrize("service", ["", "readiness", "s" * 200])
async def test_grpc_probe_sends_valid_health_check_request(service):
    received = []
    async with serving(health_server(received, reply_with_body(b"\x08\x01"))) as port:
        assert (await probe(port, service)).success
    headers = received[0]
    body = b"".join(received[1:])
    assert headers[":path"] == "/grpc.health.v1.Health/Check"
    assert headers["content-type"] == "application/grpc"
    assert headers["user-agent"].startswith("kube-probe/")
    assert headers[":authority"] == f"127.0.0.1:{port}"
    assert int.from_bytes(body[1:5], "big") == len(body) - 5
    assert body[5:].endswith(service.encode())


async def test_grpc_probe_fails_against_http1_server():
    async def http1(reader, writer):
        await reader.readline()
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

    async with serving(http1) as port:
        found = await probe(port)
    assert not found.success
    assert found.output.startswith(FAILED)


async def test_grpc_probe_fails_on_oversized_response():
    def reply(connection, stream):
        connection.send_headers(stream, GRPC_HEADERS)
        for _ in range(3):
            connection.send_data(stream, bytes(10_000))

    async with serving(health_server([], reply)) as port:
        found = await probe(port)
    assert found.output == f"{FAILED} Unavailable desc = the peer sent too much data on the gRPC connection"


async def test_grpc_probe_reports_connection_refused():
    async with serving(health_server([], reply_with_trailers())) as port:
        pass
    found = await probe(port)
    assert not found.success
    assert found.output == f"dial tcp 127.0.0.1:{port}: connect: connection refused"


@pytest.mark.looptime
async def test_grpc_probe_times_out_when_server_does_not_respond():
    async def silent(reader, writer):
        await asyncio.sleep(3600)

    async with serving(silent) as port:
        found = await probe(port)
    assert not found.success
    assert found.output == "timeout: health rpc did not complete within 5s"

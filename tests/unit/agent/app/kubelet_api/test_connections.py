"""Tests how the kubelet port treats connections, over real TLS."""

import asyncio
import socket
import ssl
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.app.kubelet_api.connections import Response, StreamedResponse, serve_connections
from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.lib import pki
from edgekube.lib.aio import abort
from edgekube.lib.net.tls import verifying_context
from edgekube.protocol.base import STDOUT, StreamClosed
from tests.support.tasks import running


def get(path, headers=b""):
    return b"GET %b HTTP/1.1\r\nHost: pi\r\n%b\r\n" % (path, headers)


LAST = get(b"/200", b"Connection: close\r\n")


async def respond_with_status_in_path(request):
    return Response(status=int(request.target[1:]), body=b"body")


@pytest.fixture
def port(tmp_path):
    """Return a context manager that serves a handler, and yields a function that sends raw bytes to it."""
    now = datetime.now(UTC)
    authority = pki.new_authority("ca", now)
    files = (tmp_path / "crt", tmp_path / "key")
    pki.issue(authority, pki.Subject(name="pi", hosts=("127.0.0.1",)), now).save(*files)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    client_context = verifying_context(cadata=authority.certificate.decode())

    @asynccontextmanager
    async def serving(handler):
        async def exchange(data, then=None):
            reader, writer = await asyncio.open_connection(*listener.getsockname(), ssl=client_context)
            received = b""
            try:
                writer.write(data)
                if then:
                    await then(writer)
                with suppress(ConnectionError):
                    while chunk := await reader.read(4096):
                        received += chunk
            finally:
                abort(writer.transport)
            return received

        listener = socket.create_server(("127.0.0.1", 0))
        server = serve_connections(listener, handler, limits=ConnectionLimits(), context=context)
        async with running(server), asyncio.timeout(30):
            yield exchange
        await asyncio.sleep(0.01)

    return serving


@pytest.mark.parametrize(
    ("first", "responses"),
    [
        pytest.param(get(b"/200"), 2, id="success"),
        pytest.param(get(b"/401"), 1, id="refusal"),
        pytest.param(get(b"/200", b"Content-Length: 1000000\r\n"), 1, id="body"),
        pytest.param(get(b"/200", b"X: %b\r\n" % (b"a" * 40_000)), 0, id="large head"),
        pytest.param(b"\0\r\n\r\n", 0, id="malformed"),
        pytest.param(get(b"/no-number"), 0, id="failing handler"),
    ],
)
async def test_connection_is_reused_only_after_a_success_and_the_port_survives(port, first, responses):
    async with port(respond_with_status_in_path) as exchange:
        assert (await exchange(first + LAST)).count(b"\r\n\r\nbody") == responses
        assert (await exchange(LAST)).startswith(b"HTTP/1.1 200")


async def test_successful_requests_do_not_use_up_the_input_limit(port):
    large = get(b"/200", b"X: %b\r\n" % (b"a" * 15_000))
    responded = asyncio.Semaphore(0)

    async def respond(_request):
        responded.release()
        return Response(body=b"body")

    async def send_more(writer):
        for request in (*[large] * 9, LAST):
            await responded.acquire()
            writer.write(request)

    async with port(respond) as exchange:
        assert (await exchange(large, then=send_more)).count(b"\r\n\r\nbody") == 11


@pytest.mark.attack("pod", "disconnects from a kubelet port to pile up waiting requests")
@pytest.mark.parametrize("unread_bytes", [0, 1 << 20])
async def test_disconnect_cancels_the_handler(port, unread_bytes):
    started = asyncio.Event()
    canceled = asyncio.Event()
    sent = asyncio.Event()

    async def send_unread_data(writer):
        await started.wait()
        writer.write(bytes(unread_bytes))
        sent.set()

    async def wait_forever(_request):
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            canceled.set()

    async with port(wait_forever) as exchange:
        async with running(exchange(LAST, then=send_unread_data)):
            await sent.wait()
        await canceled.wait()


@pytest.mark.parametrize("end", [None, StreamClosed("the agent has exited")])
async def test_streamed_response_is_complete_only_if_its_stream_is(port, end):
    stream = AsyncMock()
    stream.receive.side_effect = [(STDOUT, b"line"), end]
    response = StreamedResponse(status=200, headers={}, stream=stream)
    async with port(AsyncMock(return_value=response)) as exchange:
        assert (await exchange(LAST)).endswith(b"line\r\n0\r\n\r\n") == (end is None)
    stream.close.assert_awaited_once()

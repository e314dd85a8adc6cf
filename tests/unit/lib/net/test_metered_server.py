"""Tests what the HTTP servers keep in memory, and what they log when a request fails."""

import asyncio
import socket
import sys
from unittest.mock import Mock

import pytest
from aiohttp import web

from edgekube.lib.net.metered_server import MeteredServer, end_backpressure

HEAD = b"GET / HTTP/1.1\r\nHost: x\r\n" + b"ab:cd\r\n" * 500
BLOCKS_PER_HEAD = 500
"""A parsed `HEAD` takes at least one memory block for each header."""


@pytest.mark.parametrize("is_client_gone", [True, False])
async def test_connection_reset_is_logged_as_an_error_unless_the_client_disconnected(caplog, is_client_gone):
    async def serve(request):
        response = web.StreamResponse()
        await response.prepare(request)
        if not is_client_gone:
            raise ConnectionResetError
        request.transport.close()
        await response.write(b"the next line of a log")

    http = MeteredServer(serve, access_log=None)
    async with await asyncio.get_running_loop().create_server(http, "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        await reader.read()
        writer.close()
        await http.shutdown()
    assert any(record.levelname == "ERROR" for record in caplog.records) != is_client_gone


def _connect(serve, **options):
    """Return a connection whose transport never finishes closing, as when a client delays the TLS close."""
    connection = MeteredServer(serve, access_log=None, max_headers=1024, **options)()
    transport = Mock(spec=asyncio.Transport)
    transport.is_closing.return_value = False
    transport.get_extra_info.return_value = None
    connection.connection_made(transport)
    return connection, transport


@pytest.mark.parametrize("discards", [True, False])
async def test_http_server_frees_queued_pipelined_requests_when_a_response_closes_the_connection(discards):
    queued = []

    async def serve(request):
        queued.append(connection._pending.count(b"GET"))
        if discards:
            end_backpressure(request, discard=True)
            assert not connection._pending
        response = web.Response()
        response.force_close()
        return response

    connection, transport = _connect(serve)
    connection.data_received(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 8)
    await connection._task_handler
    transport.close.assert_called()
    assert queued == [7]
    assert not connection._pending
    connection.connection_lost(None)


@pytest.mark.parametrize("prefix", [b"", b"\r\n\r\n"])
async def test_http_server_parses_the_first_request_of_a_connection_only_after_all_headers_arrive(prefix):
    served = asyncio.Queue()

    async def serve(request):
        served.put_nowait(len(request.headers))
        return web.Response()

    connection, _ = _connect(serve)
    before = sys.getallocatedblocks()
    connection.data_received(prefix + HEAD)
    assert sys.getallocatedblocks() - before < BLOCKS_PER_HEAD
    connection.data_received(b"\r")
    connection.data_received(b"\n")
    assert await served.get() == 501
    await connection.shutdown()


SMALL = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"


def _connect_with_backpressure(**options):
    """Return a connection, its transport and the list of the requests that it has served."""
    served = []

    async def serve(request):
        served.append(request.path)
        return web.Response()

    connection = MeteredServer(serve, backpressure=True, access_log=None, **options)()
    transport = Mock(spec=asyncio.Transport)
    transport.is_closing.return_value = False
    transport.get_extra_info.return_value = None
    connection.connection_made(transport)
    return connection, transport, served


@pytest.mark.parametrize(("count", "expected"), [(5, 5), (1000, 1)])
async def test_connection_closes_after_one_response_if_many_requests_are_pipelined(count, expected):
    connection, transport, served = _connect_with_backpressure()
    connection.data_received(SMALL * count)
    for _ in range(100):
        await asyncio.sleep(0)
    assert len(served) == expected
    assert transport.close.called == (expected < count)
    connection.connection_lost(None)


@pytest.mark.parametrize("is_reading", [True, False])
async def test_connection_is_aborted_if_its_client_sends_ahead_without_reading(is_reading):
    connection, transport, _ = _connect_with_backpressure()
    connection.data_received(SMALL)
    connection.data_received(SMALL * 1000)
    if not is_reading:
        connection.pause_writing()
    assert transport.abort.called != is_reading
    connection.connection_lost(None)


@pytest.mark.parametrize(("timeout", "is_aborted"), [(0.01, True), (60, False)])
async def test_idle_connection_does_not_wait_for_the_tls_shutdown(timeout, is_aborted):
    connection, transport, _ = _connect_with_backpressure(keepalive_timeout=timeout)
    connection.data_received(SMALL)
    for _ in range(10):
        await asyncio.sleep(0.01)
    assert transport.abort.called == is_aborted
    connection.connection_lost(None)


@pytest.mark.parametrize(("length", "is_freed"), [(10, False), (10_000, True)])
async def test_long_url_is_freed_even_if_the_client_does_not_read_the_response(length, is_freed):
    async def serve(request):
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        served.set_result(request.task)
        return web.Response(body=bytes(200_000))

    loop = asyncio.get_running_loop()
    served = loop.create_future()
    http = MeteredServer(serve, access_log=None, max_line_size=20_000)
    async with await loop.create_server(http, "127.0.0.1", 0) as server:
        with socket.socket() as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect(server.sockets[0].getsockname())
            client.sendall(b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n" % (b"a" * length))
            done, _ = await asyncio.wait([await served], timeout=None if is_freed else 0.5)
        await http.shutdown(1)
    assert bool(done) == is_freed


@pytest.mark.parametrize(
    ("line", "is_served"),
    [
        (b"GET /a", True),
        (b"\r\nOPTIONS *", True),
        (b"CONNECT /a.xn--9ca", False),
        (b"\r\nCONNECT a:1", False),
        (b"GET http://xn--a/", False),
        (b"GET  http://xn--9ca/", False),
    ],
)
async def test_request_target_with_a_host_name_is_refused_before_it_is_parsed(line, is_served):
    connection, transport, served = _connect_with_backpressure()
    connection.data_received(line + b" HTTP/1.1\r\nHost: x\r\n\r\n")
    assert bool(connection._messages) == is_served
    for _ in range(10):
        await asyncio.sleep(0)
    assert bool(served) == is_served
    if not is_served:
        assert transport.write.call_args.args[0].startswith(b"HTTP/1.1 400 ")
    connection.connection_lost(None)


@pytest.mark.parametrize("chunks", [1, 40_000])
async def test_long_url_behind_a_chunked_body_is_not_parsed(chunks):
    """With many chunks, aiohttp pauses its parser and continues when the handler reads."""

    async def serve(request):
        body.set_result(await request.read())
        return web.Response()

    body = asyncio.get_running_loop().create_future()
    connection, _ = _connect(serve, allowance=1 << 20, max_line_size=1 << 20)
    head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    hidden = b"GET http://a/%b HTTP/1.1\r\nHost: x\r\n\r\n" % (b"a" * 20_000)
    connection.data_received(head + b"1\r\na\r\n" * chunks + b"0\r\n\r\n" + hidden)
    assert await body == b"a" * chunks
    assert connection._request_count == 1
    connection.connection_lost(None)


async def test_parser_errors_in_a_chunked_body_do_not_accumulate():
    connection, _, served = _connect_with_backpressure()
    connection.data_received(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
    for _ in range(3):
        connection.data_received(b"\x80" * 1000)
    assert len(connection._messages) == 1
    for _ in range(10):
        await asyncio.sleep(0)
    assert served == ["/"]
    connection.connection_lost(None)


@pytest.mark.parametrize(("zeros", "status"), [(3, b"200"), (5000, b"400")])
async def test_content_length_with_too_many_digits_is_refused_without_logging(caplog, zeros, status):
    async def serve(request):
        return web.Response(body=await request.read())

    http = MeteredServer(serve, access_log=None)
    async with await asyncio.get_running_loop().create_server(http, "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(b"POST / HTTP/1.0\r\ncontent-LENGTH: %b5\r\n\r\nhello" % (b"0" * zeros))
        response = await reader.read()
        writer.close()
        await http.shutdown()
    assert response[9:12] == status
    assert not any(record.levelname == "ERROR" for record in caplog.records)

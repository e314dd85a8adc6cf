"""Tests HTTP/1.1 over real sockets, with complete, fragmented, malformed and truncated messages."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from edgekube.lib.net.http1 import MAX_HEADER_BYTES, ClientConnection, HttpError, ServerConnection

HOST = {"Host": "x"}


@asynccontextmanager
async def connected(tmp_path, serve):
    """Yield a client connection to `serve(reader, writer)`."""
    served = []

    async def handle(reader, writer):
        served.append(asyncio.current_task())
        try:
            await serve(reader, writer)
        finally:
            await closed(writer)

    server = await asyncio.start_unix_server(handle, tmp_path / "s")
    reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
    try:
        yield ClientConnection(reader, writer)
    finally:
        await closed(writer)
        server.close()
        await asyncio.gather(*served)


async def closed(writer):
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()


def sending(*pieces):
    """Return a connection handler that reads the request headers and then sends `pieces` one at a time."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)

    return serve


@pytest.mark.parametrize(
    ("pieces", "body"),
    [
        ([b"HTTP/1.1 200 OK\r\nContent-Le", b"ngth: 7\r\n\r\nab", b"cdefg"], b"abcdefg"),
        ([b"HTTP/1.1 200 OK\nContent-Length: 2\n\nab"], b"ab"),
        ([b"HTTP/1.0 200 OK\r\n\r\nuntil ", b"it closes"], b"until it closes"),
        (
            [
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r",
                b"\n1;x=y\r\nd\r\n0\r\n\r\n",
            ],
            b"abcd",
        ),
        ([b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n"], b""),
    ],
)
async def test_http_client_reads_content_length_chunked_and_close_delimited_responses(tmp_path, pieces, body):
    async with connected(tmp_path, sending(*pieces)) as connection:
        response = await connection.request("GET", "/", HOST)
        assert response.status in {200, 204}
        assert await connection.read_body(100) == body


async def get_body(connection):
    await connection.request("GET", "/", HOST)
    return await connection.read_body(100)


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"HTTP/1.1 200 OK\r\nContent-",
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nab",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * (2 * MAX_HEADER_BYTES),
        b"HTTP/1.1 200 OK\r\n" + b"X: 1234567\r\n" * MAX_HEADER_BYTES,
        b"HTTP/1.1 200 OK\r\nContent-Length: 200\r\n\r\n" + b"x" * 200,
    ],
)
async def test_http_client_rejects_malformed_truncated_and_oversized_responses(tmp_path, answer):
    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)

    async with connected(tmp_path, serve) as connection:
        with pytest.raises(HttpError):
            await get_body(connection)


async def test_http_upgrade_leaves_all_bytes_after_the_headers_for_the_caller(tmp_path):
    answer = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: tcp\r\nConnection: Upgrade\r\n\r\nfirst bytes"
    async with connected(tmp_path, sending(answer)) as connection:
        headers = HOST | {"Upgrade": "tcp", "Connection": "Upgrade"}
        assert (await connection.request("POST", "/", headers)).status == 101
        assert await connection.reader.read(100) == b"first bytes"


@pytest.mark.parametrize(
    ("target", "headers"), [("/a b", {}), ("/", {"X": "a\r\nY: b"}), ("/", {"X Y": "a"})]
)
async def test_http_client_rejects_header_injection(tmp_path, target, headers):
    async def serve(reader, _):
        assert not await reader.read()

    async with connected(tmp_path, serve) as connection:
        with pytest.raises(HttpError):
            await connection.request("GET", target, HOST | headers)


async def test_http_client_and_server_exchange_put_get_and_head_requests(tmp_path):
    async def serve(reader, writer):
        connection = ServerConnection(reader, writer)
        request = await connection.read_request()
        assert (request.target, request.headers["x"]) == ("/a?b=c", "1, 2")
        body = await connection.read_body(1 << 20)
        if request.method == "PUT":
            await connection.start_response(200, {})
            for piece in (body[:1000], body[1000:]):
                await connection.send(piece)
            await connection.end_response()
        else:
            await connection.respond(404, {"Content-Type": "text/plain"}, b"not found")

    fields = [("Host", "x"), ("X", "1"), ("x", "2")]
    for method, status, body in (
        ("PUT", 200, b"1234" * 50_000),
        ("GET", 404, b"not found"),
        ("HEAD", 404, b""),
    ):
        async with connected(tmp_path, serve) as connection:
            sent = body if method == "PUT" else b""
            response = await connection.request(method, "/a?b=c", fields, body=sent)
            assert response.status == status
            assert await connection.read_body(1 << 20) == body
            assert status == 200 or response.headers["content-length"] == "9"
        (tmp_path / "s").unlink(missing_ok=True)


async def test_http_server_rejects_malformed_requests(tmp_path):
    async def serve(reader, writer):
        with pytest.raises(HttpError):
            await ServerConnection(reader, writer).read_request()

    for malformed in (b"", b"GET /\r\n\r\n", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\n\n"):
        async with connected(tmp_path, serve) as connection:
            connection.writer.write(malformed)
            connection.writer.write_eof()
            await connection.reader.read()
        (tmp_path / "s").unlink(missing_ok=True)

"""Tests what the HTTP servers log when a request fails."""

import asyncio

import pytest
from aiohttp import web

from edgekube.lib.net.metered_server import MeteredServer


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

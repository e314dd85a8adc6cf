"""Tests the handling of responses from HAProxy's admin socket."""

import asyncio
from contextlib import closing, suppress

from edgekube.server.ingress.haproxy import ADMIN_SOCKET, ProxyOptions
from edgekube.server.ingress.haproxy_process import HaProxy


async def test_oversized_response_from_the_admin_socket_is_rejected(tmp_path):
    async def respond(reader, writer):
        with closing(writer), suppress(ConnectionError):
            writer.write(b"x" * int(await reader.readline()))
            await writer.drain()

    path = tmp_path / ADMIN_SOCKET
    path.parent.mkdir()
    proxy = HaProxy(ProxyOptions(directory=tmp_path))
    async with await asyncio.start_unix_server(respond, path):
        assert await proxy._admin_command("5000") == "x" * 5000
        assert (await proxy._admin_command("1000000"))[:100].endswith("is too large")

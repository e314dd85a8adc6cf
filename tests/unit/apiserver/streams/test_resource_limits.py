"""Tests that a user who may port-forward to one pod cannot exhaust the server's memory."""

import zlib

import aiohttp
import pytest

from edgekube.apiserver.streams import port_forward, spdy
from tests.support.apiserver.spdy_client import syn

pytestmark = pytest.mark.attack("user", "exhausts memory and streams through port forwarding")

FORWARD = "/api/v1/namespaces/default/pods/p/portforward"


async def test_port_forward_limits_memory_by_refusing_compression_and_too_many_unpaired_streams(cluster):
    async with (
        aiohttp.ClientSession(cluster.url) as session,
        session.ws_connect(FORWARD, protocols=port_forward.PROTOCOLS, compress=15) as socket,
    ):
        assert not socket.compress
        deflate = zlib.compressobj(zdict=spdy.DICTIONARY)
        halves = (syn(2 * n + 1, {"streamType": "error", "requestID": str(n)}, deflate) for n in range(1100))
        await socket.send_bytes(b"".join(halves))
        assert len([reply async for reply in socket]) == port_forward.MAX_UNPAIRED


@pytest.mark.parametrize("port", ["http", "", "-1", "65536", "²", "9" * 30])
async def test_invalid_spdy_port_fails_only_its_own_connection(cluster, port):
    deflate = zlib.compressobj(zdict=spdy.DICTIONARY)
    connection = spdy.SpdyConnection()
    async with (
        aiohttp.ClientSession(cluster.url) as session,
        session.ws_connect(FORWARD, protocols=port_forward.PROTOCOLS) as socket,
    ):

        async def first_reply(stream, port, data):
            for number, kind in ((stream, "error"), (stream + 2, "data")):
                headers = {"streamType": kind, "requestID": str(stream), "port": port}
                await socket.send_bytes(syn(number, headers, deflate))
            await socket.send_bytes(spdy.data(stream + 2, data))
            async for message in socket:
                for event in connection.feed(message.data):
                    if isinstance(event, spdy.DataReceived) and event.data:
                        return event.data
            return b""

        assert b"must be between 1 and 65535" in await first_reply(1, port, b"")
        assert await first_reply(5, "80", b"hello") == b"hello"

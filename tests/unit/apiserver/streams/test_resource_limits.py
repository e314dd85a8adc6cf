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

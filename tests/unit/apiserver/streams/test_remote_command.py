"""Tests of exec over SPDY/3.1, with every protocol version and with misbehaving clients."""

import asyncio
import json
import struct

import pytest

from edgekube.apiserver.streams import spdy
from tests.support.apiserver.spdy_client import spdy_connection

TIMEOUT_SECONDS = 30
EXEC = "/api/v1/namespaces/default/pods/p/exec?stdout=true&stderr=true"
OUTPUTS = ("error", "stdout", "stderr")
V4 = "v4.channel.k8s.io"


@pytest.mark.parametrize("protocol", ["v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io", ""])
async def test_spdy_exec_before_protocol_v4_writes_to_the_error_stream_only_on_failure(cluster, protocol):
    offered = (protocol,) if protocol else ()
    async with spdy_connection(cluster.port, f"{EXEC}&command=fail&command=3", *offered) as client:
        assert client.head.startswith("HTTP/1.1 101 ")
        assert ("X-Stream-Protocol-Version" in client.head) is bool(protocol)
        client.open(*OUTPUTS)
        received, _ = await client.read_all()
    assert received == {"stderr": b"sorry\n", "error": b"command terminated with exit code 3"}
    async with spdy_connection(cluster.port, f"{EXEC}&command=attached", *offered) as client:
        client.open(*OUTPUTS)
        received, _ = await client.read_all()
    assert received == {"stdout": b"attached\n"}


@pytest.mark.parametrize(
    "offered", [("v9.channel.k8s.io", V4), (f"v9.channel.k8s.io, {V4}, channel.k8s.io",)]
)
async def test_spdy_exec_selects_the_first_supported_protocol_that_the_client_offers(cluster, offered):
    async with spdy_connection(cluster.port, f"{EXEC}&command=attached", *offered) as client:
        assert f"X-Stream-Protocol-Version: {V4}\r\n" in client.head
        client.open(*OUTPUTS)
        received, _ = await client.read_all()
    assert received["stdout"] == b"attached\n"
    assert json.loads(received["error"])["status"] == "Success"


async def test_spdy_exec_with_only_unsupported_protocols_is_rejected(cluster):
    async with spdy_connection(cluster.port, f"{EXEC}&command=attached", "v9.channel.k8s.io") as client:
        assert client.head.startswith("HTTP/1.1 403 ")
    assert cluster.fake_node.requests == []


async def test_terminal_resize_messages_are_parsed_however_they_are_split(cluster):
    path = f"{EXEC}&stdin=true&tty=true&command=terminal"
    async with spdy_connection(cluster.port, path, V4) as client:
        client.open("error", "stdin", "stdout", "resize")
        for piece in (b'{"Width":80,', b'"Height":24}\n{"Width":81', b',"Height":25}\n', b"x" * 5000):
            client.send("resize", piece)
        for size in ((80, 24), (81, 25)):
            assert await asyncio.wait_for(cluster.fake_node.sizes.get(), TIMEOUT_SECONDS) == size
        client.send("stdin", b"q")
        received, _ = await client.read_all()
    assert json.loads(received["error"])["status"] == "Success"


async def test_spdy_pings_are_answered_and_unexpected_streams_are_reset(cluster):
    path = f"{EXEC}&stdin=true&command=cat"
    async with spdy_connection(cluster.port, path, V4) as client:
        client.open(*OUTPUTS, "stdin", "resize", "nonsense")
        client.write(struct.pack(">HHII", 0x8003, 6, 4, 7))
        client.send("stdin", b"abc", fin=True)
        # Data sent after the end of stdin is still read, so the connection is not aborted.
        client.send("stdin", b"late")
        received, others = await client.read_all()
    assert received["stdout"] == b"abc"
    assert [event.data for event in others if isinstance(event, spdy.PingReply)] == [
        struct.pack(">HHII", 0x8003, 6, 4, 7)
    ]
    refused = {event.stream for event in others if isinstance(event, spdy.StreamReset)}
    assert refused == {client.streams["resize"], client.streams["nonsense"]}


@pytest.mark.parametrize("last", [b"", b"\x80\x02\x00\x01\x00\x00\x00\x00"], ids=["silence", "nonsense"])
@pytest.mark.parametrize("opened", [OUTPUTS, (*OUTPUTS, "stdin")], ids=["half-open", "open"])
async def test_exec_stream_on_the_node_ends_when_spdy_client_disconnects_or_sends_garbage(
    cluster, last, opened
):
    async with spdy_connection(cluster.port, f"{EXEC}&stdin=true&command=cat", V4) as client:
        client.open(*opened)
        client.write(last)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not cluster.fake_node.requests:
                await asyncio.sleep(0.01)
        if not last:
            client.abort()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while len(cluster.acceptor):
                await asyncio.sleep(0.01)

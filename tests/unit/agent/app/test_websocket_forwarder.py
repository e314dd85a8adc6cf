"""Tests how the WebSocket forwarder fails. tests/system/network/test_port_443.py uses real proxies."""

import asyncio
import contextlib
from functools import partial

import pytest

from edgekube.agent.app.websocket_forwarder import WebSocketForwarder
from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.failover import probe
from tests.support.ports import free_port


async def refuse(reader, writer):
    with contextlib.closing(writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 407 Denied\r\nContent-Length: 0\r\n\r\n")


@pytest.mark.parametrize(
    ("password", "expected"),
    [
        ("hunter2", "the proxy 127.0.0.1 refused the connection: HTTP 407"),
        ("hunter2/x", "Percent-encode"),
        ("x@hunter2#x", "Percent-encode"),
    ],
)
async def test_failure_is_reported_without_the_password_and_fails_the_probe(password, expected):
    reports = asyncio.Queue()
    report = partial(asyncio.get_running_loop().call_soon_threadsafe, reports.put_nowait)
    port = free_port()
    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        environment = {"HTTPS_PROXY": f"http://shop:{password}@127.0.0.1:{proxy.sockets[0].getsockname()[1]}"}
        forwarder = WebSocketForwarder("wss://cluster.invalid", environment, report=report)
        with forwarder.forwarding("127.0.0.1", {port: "broker"}):
            probing = asyncio.create_task(probe(("mqtts", "127.0.0.1", port)))
            (problem,) = await reports.get()
            succeeded, _ = await asyncio.wait([probing], timeout=0.05)
            await cancel_and_wait(probing)
    assert not succeeded
    assert expected in problem.message
    assert "hunter2" not in problem.message
    assert "HTTPS_PROXY" in problem.remedy

"""Tests of `nodes/<name>/proxy/logs/`, which streams the response of a node to the client."""

import asyncio
import json

import aiohttp
import pytest

from edgekube.protocol.base import ERROR, STDERR, STDOUT, Message
from edgekube.protocol.streams import NodeStreamGateway, StreamServer
from edgekube.protocol.topics import Topics
from edgekube.testing.transport import MemoryBroker, MemoryTransport

pytestmark = pytest.mark.attack("stolen board", "redirects clients that read its logs or proxy to its pods")

TOPICS = Topics("test")


async def serve_as_node(request, stream):
    """Respond to a log request like a node.

    The path `/away` returns an error, and `/head?HEX` returns the hex-encoded response head.
    """
    if request.url == "/away":
        await stream.send(ERROR, json.dumps({"status": "Failure", "message": "no disk"}).encode())
    elif request.url.startswith("/head?"):
        await stream.send(STDERR, bytes.fromhex(request.url.partition("?")[2]))
    else:
        headers = {"Content-Type": f"text/plain; asked={request.url}"}
        await stream.send(STDERR, json.dumps({"code": 200, "headers": headers}).encode())
        for _ in range(50):
            await stream.send(STDOUT, b"x" * 30_000)
    await stream.close()


@pytest.fixture
async def get_page(make_server, start):
    broker = MemoryBroker()
    hub = MemoryTransport(broker, client_id="hub")
    node = MemoryTransport(broker, client_id="n1", will=Message(TOPICS.node_will("n1"), b""))
    gateway = NodeStreamGateway(hub, TOPICS)
    tasks = [
        asyncio.create_task(part.run())
        for part in (hub, node, gateway, StreamServer(node, TOPICS, "n1", serve_as_node))
    ]
    server = make_server(gateway=gateway)
    async with start(server) as api:
        await api.post("/api/v1/nodes", {"metadata": {"name": "n1"}})
        listener = await asyncio.get_running_loop().create_server(server.http.protocols, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with aiohttp.ClientSession(url) as session:

            async def get(page, *, node="n1", token="admin-token"):
                headers = {"Authorization": f"Bearer {token}"}
                async with session.get(
                    f"/api/v1/nodes/{node}/proxy/{page}", headers=headers, allow_redirects=False
                ) as response:
                    return response.status, response.headers, await response.read()

            yield get
        listener.close()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_node_log_response_is_forwarded_to_the_client_without_truncation(get_page):
    code, headers, body = await get_page("logs/?query=kubelet&tailLines=3")
    assert (code, len(body)) == (200, 1_500_000)
    assert headers["Content-Type"].endswith("asked=/?query=kubelet&tailLines=3")
    assert (await get_page("logs"))[1]["Content-Type"].endswith("asked=")


async def test_node_log_errors_are_returned_with_the_matching_status_code(get_page):
    code, _, body = await get_page("logs/away")
    assert (code, json.loads(body)["message"]) == (500, "no disk")
    assert (await get_page("logs/", node="n2"))[0] == 404
    assert (await get_page("logs/", token="joe-token"))[0] == 403


async def test_node_log_proxy_blocks_scripts_and_redirects_outside_the_log_path(get_page):
    async def get_with_head(code, headers):
        return await get_page("logs/head?" + json.dumps({"code": code, "headers": headers}).encode().hex())

    for code, location in (
        (307, "pods/"),
        (301, "/api/v1/secrets"),
        (301, "//thief/"),
        (301, "%2e%2e/"),
        (101, ""),
    ):
        assert (await get_with_head(code, {"Location": location}))[0] == 503
    assert (await get_with_head(301, {"Location": "a%20b/"}))[1]["Location"] == "a%20b/"
    _, headers, _ = await get_with_head(200, {"Content-Type": "text/html", "Refresh": "0; url=/api"})
    assert "Refresh" not in headers
    assert "sandbox" in headers["Content-Security-Policy"]


async def test_node_receives_the_path_that_admission_reviewed(get_page):
    _, headers, _ = await get_page("/logs/a?b=/proxy/logs/secret")
    assert headers["Content-Type"].endswith("asked=/a?b=/proxy/logs/secret")

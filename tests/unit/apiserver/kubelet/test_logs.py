"""`nodes/<name>/proxy/logs/`: the node's answer, carried to the client as it comes."""

import asyncio
import json

import aiohttp
import pytest

from edgekube.testing.transport import MemoryBroker, MemoryTransport
from edgekube.transport.base import ERROR, STDERR, STDOUT, Message
from edgekube.transport.streams import NodeStreamGateway, StreamServer
from edgekube.transport.topics import Topics

pytestmark = pytest.mark.attack("stolen board", "redirects who reads its logs or opens its pods")

TOPICS = Topics("test")


async def play(request, stream):
    """Answer as a node does; `/away` as one that cannot, `/head?HEX` with that head."""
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
async def ask(make_server, start):
    broker = MemoryBroker()
    hub = MemoryTransport(broker, client_id="hub")
    node = MemoryTransport(broker, client_id="n1", will=Message(TOPICS.node_will("n1"), b""))
    gateway = NodeStreamGateway(hub, TOPICS)
    tasks = [
        asyncio.create_task(part.run())
        for part in (hub, node, gateway, StreamServer(node, TOPICS, "n1", play))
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
                ) as answer:
                    return answer.status, answer.headers, await answer.read()

            yield get
        listener.close()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_the_nodes_answer_comes_whole(ask):
    code, headers, body = await ask("logs/?query=kubelet&tailLines=3")
    assert (code, len(body)) == (200, 1_500_000)
    assert headers["Content-Type"].endswith("asked=/?query=kubelet&tailLines=3")
    assert (await ask("logs"))[1]["Content-Type"].endswith("asked=")


async def test_what_goes_wrong_is_said(ask):
    code, _, body = await ask("logs/away")
    assert (code, json.loads(body)["message"]) == (500, "no disk")
    assert (await ask("logs/", node="n2"))[0] == 404
    assert (await ask("logs/", token="joe-token"))[0] == 403


async def test_a_node_sends_the_client_nowhere_else_and_runs_no_script(ask):
    async def answered(code, headers):
        return await ask("logs/head?" + json.dumps({"code": code, "headers": headers}).encode().hex())

    for code, place in (
        (307, "pods/"),
        (301, "/api/v1/secrets"),
        (301, "//thief/"),
        (301, "%2e%2e/"),
        (101, ""),
    ):
        assert (await answered(code, {"Location": place}))[0] == 503
    assert (await answered(301, {"Location": "a%20b/"}))[1]["Location"] == "a%20b/"
    _, headers, _ = await answered(200, {"Content-Type": "text/html", "Refresh": "0; url=/api"})
    assert "Refresh" not in headers
    assert "sandbox" in headers["Content-Security-Policy"]

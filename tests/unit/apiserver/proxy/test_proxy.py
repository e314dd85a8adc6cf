"""The proxy subresource: a real HTTP server behind a Service and a pod."""

import asyncio

import aiohttp
import pytest
from aiohttp import web

from edgekube.api.errors import BadRequest, ServiceUnavailable
from edgekube.api.resource import Key
from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.apiserver.dialer.service_dialer import Endpoint, ServiceDialer
from edgekube.apiserver.proxy.handler import parse_proxy_target
from edgekube.transport.base import StreamClosed

BASE = "/api/v1/namespaces/proxy-1"


@pytest.fixture
async def backend(lan_address):
    async def hello(request):
        return web.Response(
            text=f"{request.method} {request.path_qs} {(await request.read()).decode()} {request.headers.get('X-Test', '')}"
        )

    async def move(_request):
        raise web.HTTPFound("/elsewhere?x=1")

    async def misdirect(request):
        headers = {"Location": request.headers["X-To"], "Connection": "upgrade", "Upgrade": "websocket"}
        return web.Response(status=int(request.headers["X-Code"]), headers=headers)

    async def page(request):
        size = int(request.query.get("size", "0"))
        return web.Response(text='<a href="/a">a</a>' + " " * size, content_type="text/html")

    async def talk(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(f"echo {message.data}")
        return socket

    app = web.Application()
    app.router.add_get("/move", move)
    app.router.add_get("/a/misdirect", misdirect)
    app.router.add_get("/ws", talk)
    app.router.add_get("/page", page)
    app.router.add_route("*", "/{tail:.*}", hello)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, lan_address, 0).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


@pytest.fixture
async def served(api, backend, lan_address):
    await api.post("/api/v1/namespaces", {"metadata": {"name": "proxy-1"}})
    await api.post(
        f"{BASE}/services", {"metadata": {"name": "web"}, "spec": {"ports": [{"name": "http", "port": 80}]}}
    )
    await api.post(
        "/apis/discovery.k8s.io/v1/namespaces/proxy-1/endpointslices",
        {
            "metadata": {"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": backend}],
            "endpoints": [{"addresses": [lan_address], "conditions": {"ready": True}}],
        },
    )
    server = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
    address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with aiohttp.ClientSession(address, headers={"Authorization": "Bearer admin-token"}) as session:
        yield session
    server.close()


async def test_there_and_back(served):
    async with served.get(f"{BASE}/services/web/proxy/a/b?c=d", headers={"X-Test": "t"}) as answer:
        assert (answer.status, await answer.text()) == (200, "GET /a/b?c=d  t")
    async with served.post(f"{BASE}/services/http:web:http/proxy/", data="body") as answer:
        assert await answer.text() == "POST / body "
    async with served.get(f"{BASE}/services/web/proxy/move", allow_redirects=False) as answer:
        assert (answer.status, answer.headers["Location"]) == (
            302,
            f"{BASE}/services/web/proxy/elsewhere?x=1",
        )


@pytest.mark.attack("stolen board", "redirects who reads its logs or opens its pods")
async def test_a_backend_sends_nobody_elsewhere_with_their_credentials(served):
    root = f"{BASE}/services/web/proxy"

    async def led_to(place, code=307):
        headers = {"X-To": place, "X-Code": str(code)}
        async with served.get(f"{root}/a/misdirect", headers=headers, allow_redirects=False) as answer:
            return answer.headers.get("Location", answer.status)

    for place in (
        "https://thief.example/",
        "//thief.example",
        "%2e%2e/%2e%2e/x",
        "..\\..\\x",
        "http://[",
        f"//x{root}/../x",
    ):
        assert await led_to(place) == 503, place
    assert await led_to("/", 101) == 503
    assert await led_to("../../../../secrets") == f"{root}/secrets"
    assert await led_to(f"{root}/../../../secrets") == f"{root}{BASE}/secrets"
    assert await led_to(f"https://thief.example{root}/b") == f"{root}/b"
    assert await led_to("b?c=d") == f"{root}/a/b?c=d"


async def test_links_of_a_page_lead_back(served):
    async with served.get(f"{BASE}/services/web/proxy/page") as answer:
        assert await answer.text() == f'<a href="{BASE}/services/web/proxy/a">a</a>'
    async with served.get(f"{BASE}/services/web/proxy/page?size={5 << 20}") as answer:
        text = await answer.text()
        assert (text[:18], len(text)) == ('<a href="/a">a</a>', 18 + (5 << 20))


async def test_websockets(served):
    async with served.ws_connect(f"{BASE}/services/web/proxy/ws") as socket:
        await socket.send_str("hi")
        assert await socket.receive_str() == "echo hi"


async def test_what_is_not_there(served):
    async with served.get(f"{BASE}/services/none/proxy/") as answer:
        assert (answer.status, (await answer.json())["reason"]) == (404, "NotFound")
    async with served.get(f"{BASE}/services/web:99/proxy/") as answer:
        assert answer.status == 503
    async with served.get(f"{BASE}/pods/none/proxy/") as answer:
        assert answer.status == 404


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("web", ("http", "web", "")),
        ("web:80", ("http", "web", "80")),
        ("https:web:s", ("https", "web", "s")),
        ("http:web:", ("http", "web", "")),
    ],
)
def test_names(text, found):
    assert (
        parse_proxy_target(text).scheme,
        parse_proxy_target(text).name,
        parse_proxy_target(text).port,
    ) == found


@pytest.mark.parametrize("text", ["", "ftp:web:1", "a:b:c:d", ":80"])
def test_bad_names(text):
    with pytest.raises(BadRequest):
        parse_proxy_target(text)


@pytest.mark.attack("user", "has the server dial its own loopback")
@pytest.mark.parametrize(
    "service",
    [
        {"type": "ExternalName", "externalName": name, "ports": [{"port": 80}]}
        for name in (
            "localhost",
            "127.0.0.1",
            "127.1",
            "0x7f000001",
            "0.0.0.0",
            "::1",
            "::ffff:127.0.0.1",
            "169.254.169.254",
        )
    ],
    ids=lambda service: service["externalName"],
)
async def test_what_listens_on_the_servers_own_loopback_is_not_for_users(served, api, service):
    async def ask(_reader, writer):
        reached.append(1)
        writer.close()

    reached = []
    inner = await asyncio.start_server(ask, "127.0.0.1", 0)
    port = inner.sockets[0].getsockname()[1]
    service["ports"] = [{"port": port}]
    made = await api.send("POST", f"{BASE}/services", {"metadata": {"name": "ext"}, "spec": service})
    if made.code == 201:
        async with served.get(f"{BASE}/services/ext:{port}/proxy/") as answer:
            assert answer.status == 503
            assert "no endpoints" in await answer.text(), "nor is any other ExternalName followed"
    with pytest.raises(ServiceUnavailable):
        await resolve_allowed(service["externalName"], port)
    assert not reached
    inner.close()


async def test_a_pod_whose_node_claims_another_machines_address_is_reached_through_the_node(
    served, api, backend, lan_address, account
):
    """The dialer asks the node for a stream instead of connecting to where the node's word leads."""

    asked = []

    class Gateway:
        async def open(self, node, request):
            asked.append((node, request.pod))
            raise StreamClosed("no stream")

    await api.post("/api/v1/nodes", {"metadata": {"name": "n1"}, "spec": {"podCIDRs": ["10.244.1.0/24"]}})
    dialer = ServiceDialer(api.server.services.registry.storage, Gateway())
    endpoint = Endpoint(lan_address, backend, "n1", Key("proxy-1", "p"), "u")
    async with dialer.endpoint(endpoint) as (host, port):
        reader, writer = await asyncio.open_connection(host, port)
        assert await reader.read() == b""
        writer.close()
    assert asked == [("n1", "p")]


async def test_browsers_ask_for_options_and_are_led_to_the_root(served):
    root = f"{BASE}/services/web/proxy"
    async with served.options(f"{root}/a") as answer:
        assert await answer.text() == "OPTIONS /a  "
    for method in ("GET", "HEAD"):
        async with served.request(method, f"{root}?a=b", allow_redirects=False) as answer:
            assert (answer.status, answer.headers["Location"]) == (301, f"{root}/?a=b")
    async with served.post(root, allow_redirects=False) as answer:
        assert answer.status == 200


@pytest.mark.attack("user", "has the server dial its own loopback")
async def test_the_address_of_a_pod_that_has_ended_is_not_dialled(served, api, lan_address, pod):
    await api.send("POST", f"{BASE}/serviceaccounts", {"metadata": {"name": "default"}})
    await api.post(f"{BASE}/pods", pod("over"))
    status = {"phase": "Succeeded", "podIP": lan_address, "podIPs": [{"ip": lan_address}]}
    await api.patch(f"{BASE}/pods/over/status", {"status": status})
    async with served.get(f"{BASE}/pods/over/proxy/") as answer:
        assert "has ended" in await answer.text()

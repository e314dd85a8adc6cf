"""Tests the proxy subresource of Services and pods, with a real HTTP server as the backend."""

import asyncio

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from edgekube.api.errors import ServiceUnavailable
from edgekube.api.resource import Key
from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.apiserver.dialer.service_dialer import Endpoint, ServiceDialer
from edgekube.protocol.base import StreamClosed

BASE = "/api/v1/namespaces/proxy-1"


@pytest.fixture
async def backend(lan_address):
    async def hello(request):
        return web.Response(
            text=(
                f"{request.method} {request.path_qs} {(await request.read()).decode()} "
                f"{request.headers.get('X-Test', '')}"
            )
        )

    async def move(_request):
        raise web.HTTPFound("/elsewhere?x=1")

    async def misdirect(request):
        headers = {"Location": request.headers["X-To"], "Connection": "upgrade", "Upgrade": "websocket"}
        return web.Response(status=int(request.headers["X-Code"]), headers=headers)

    async def page(request):
        size = int(request.query.get("size", "0"))
        return web.Response(text='<a href="/a">a</a>' + " " * size, content_type="text/html")

    async def echo(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(f"echo {message.data}")
        return socket

    async def target(request):
        return web.Response(text=request.raw_path)

    app = web.Application()
    app.router.add_get("/target/{tail:.*}", target)
    app.router.add_get("/move", move)
    app.router.add_get("/a/misdirect", misdirect)
    app.router.add_get("/ws", echo)
    app.router.add_get("/page", page)
    app.router.add_route("*", "/{tail:.*}", hello)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, lan_address, 0).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


@pytest.fixture
async def http_client(api, backend, lan_address):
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


async def test_service_proxy_forwards_requests_and_rewrites_redirects(http_client):
    async with http_client.get(f"{BASE}/services/web/proxy/a/b?c=d", headers={"X-Test": "t"}) as response:
        assert (response.status, await response.text()) == (200, "GET /a/b?c=d  t")
    async with http_client.post(f"{BASE}/services/http:web:http/proxy/", data="body") as response:
        assert await response.text() == "POST / body "
    async with http_client.get(f"{BASE}/services/web/proxy/move", allow_redirects=False) as response:
        assert (response.status, response.headers["Location"]) == (
            302,
            f"{BASE}/services/web/proxy/elsewhere?x=1",
        )


@pytest.mark.attack("stolen board", "redirects clients that read its logs or proxy to its pods")
async def test_service_proxy_backend_cannot_redirect_the_client_outside_the_proxy_path(http_client):
    root = f"{BASE}/services/web/proxy"

    async def redirect_target(location, code=307):
        headers = {"X-To": location, "X-Code": str(code)}
        async with http_client.get(f"{root}/a/misdirect", headers=headers, allow_redirects=False) as response:
            return response.headers.get("Location", response.status)

    for location in (
        "https://thief.example/",
        "//thief.example",
        "%2e%2e/%2e%2e/x",
        "..\\..\\x",
        "http://[",
        f"//x{root}/../x",
    ):
        assert await redirect_target(location) == 503, location
    assert await redirect_target("/", 101) == 503
    assert await redirect_target("../../../../secrets") == f"{root}/secrets"
    assert await redirect_target(f"{root}/../../../secrets") == f"{root}{BASE}/secrets"
    assert await redirect_target(f"https://thief.example{root}/b") == f"{root}/b"
    assert await redirect_target("b?c=d") == f"{root}/a/b?c=d"


async def test_service_proxy_rewrites_links_only_in_pages_below_the_size_limit(http_client):
    async with http_client.get(f"{BASE}/services/web/proxy/page") as response:
        assert await response.text() == f'<a href="{BASE}/services/web/proxy/a">a</a>'
    async with http_client.get(f"{BASE}/services/web/proxy/page?size={5 << 20}") as response:
        text = await response.text()
        assert (text[:18], len(text)) == ('<a href="/a">a</a>', 18 + (5 << 20))


async def test_service_proxy_relays_websockets(http_client):
    async with http_client.ws_connect(f"{BASE}/services/web/proxy/ws") as socket:
        await socket.send_str("hi")
        assert await socket.receive_str() == "echo hi"


async def test_proxy_subresource_returns_an_error_for_a_missing_service_or_port_or_pod(http_client):
    async with http_client.get(f"{BASE}/services/none/proxy/") as response:
        assert (response.status, (await response.json())["reason"]) == (404, "NotFound")
    async with http_client.get(f"{BASE}/services/web:99/proxy/") as response:
        assert response.status == 503
    async with http_client.get(f"{BASE}/pods/none/proxy/") as response:
        assert response.status == 404


@pytest.mark.attack("user", "makes the API server proxy to a forbidden address or path")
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
async def test_proxy_subresource_never_connects_to_loopback_or_link_local_addresses(
    http_client, api, service
):
    async def record_connection(_reader, writer):
        reached.append(1)
        writer.close()

    reached = []
    inner = await asyncio.start_server(record_connection, "127.0.0.1", 0)
    port = inner.sockets[0].getsockname()[1]
    service["ports"] = [{"port": port}]
    created = await api.send("POST", f"{BASE}/services", {"metadata": {"name": "ext"}, "spec": service})
    if created.code == 201:
        async with http_client.get(f"{BASE}/services/ext:{port}/proxy/") as response:
            assert response.status == 503
            assert "no endpoints" in await response.text(), (
                "the proxy must not follow any ExternalName Service"
            )
    with pytest.raises(ServiceUnavailable):
        await resolve_allowed(service["externalName"], port)
    assert not reached
    inner.close()


async def test_proxy_subresource_connects_through_the_node_if_pod_ip_is_outside_the_node_pod_cidr(
    http_client, api, backend, lan_address, account
):
    """The dialer opens a stream to the node instead of connecting to the address that the node reported."""

    stream_requests = []

    class Gateway:
        async def open(self, node, request):
            stream_requests.append((node, request.pod))
            raise StreamClosed("no stream")

    await api.post("/api/v1/nodes", {"metadata": {"name": "n1"}, "spec": {"podCIDRs": ["10.244.1.0/24"]}})
    dialer = ServiceDialer(api.server.services.registry.storage, Gateway())
    endpoint = Endpoint(lan_address, backend, "n1", Key("proxy-1", "p"), "u")
    async with dialer.endpoint(endpoint) as (host, port):
        reader, writer = await asyncio.open_connection(host, port)
        assert await reader.read() == b""
        writer.close()
    assert stream_requests == [("n1", "p")]


async def test_service_proxy_forwards_http_options_and_redirects_get_without_a_trailing_slash(http_client):
    root = f"{BASE}/services/web/proxy"
    async with http_client.options(f"{root}/a") as response:
        assert await response.text() == "OPTIONS /a  "
    for method in ("GET", "HEAD"):
        async with http_client.request(method, f"{root}?a=b", allow_redirects=False) as response:
            assert (response.status, response.headers["Location"]) == (301, f"{root}/?a=b")
    async with http_client.post(root, allow_redirects=False) as response:
        assert response.status == 200


@pytest.mark.attack("user", "makes the API server proxy to a forbidden address or path")
async def test_pod_proxy_does_not_connect_to_the_address_of_a_terminated_pod(
    http_client, api, lan_address, pod
):
    await api.send("POST", f"{BASE}/serviceaccounts", {"metadata": {"name": "default"}})
    await api.post(f"{BASE}/pods", pod("over"))
    status = {"phase": "Succeeded", "podIP": lan_address, "podIPs": [{"ip": lan_address}]}
    await api.patch(f"{BASE}/pods/over/status", {"status": status})
    async with http_client.get(f"{BASE}/pods/over/proxy/") as response:
        assert "has terminated" in await response.text()


@pytest.mark.attack("user", "proxies to a path that an admission policy forbids")
@pytest.mark.parametrize("path", ["a/../b", "a/%2e%2E/b", "a%2F..%2Fb", "./b"])
async def test_proxy_rejects_dot_segments(http_client, path):
    root = f"{BASE}/services/web/proxy"
    async with http_client.get(f"{root}/a..b/.c") as response:
        assert response.status == 200
    # The session's base URL would resolve the dot segments before the request is sent.
    url = URL(f"{response.url.origin()}{root}/{path}", encoded=True)
    async with http_client.get(url) as response:
        assert response.status == 400
        assert "must not contain" in await response.text()


@pytest.mark.attack("user", "proxies to a path that an admission policy forbids")
@pytest.mark.parametrize("path", ["a:b/c?d=e", "%252e%252e/b", "%2561dmin", "a%3Fb", "a%23b", "a%09b"])
async def test_proxy_decodes_the_path_only_once(http_client, path):
    url = URL(f"{BASE}/services/web/proxy/target/{path}", encoded=True)
    async with http_client.get(url) as response:
        assert await response.text() == f"/target/{path}"


@pytest.mark.attack("user", "makes the API server proxy to a forbidden address or path")
async def test_service_proxy_refuses_an_endpoint_whose_pod_has_lost_its_address(
    api, http_client, lan_address
):
    async def is_refused():
        async with http_client.get(f"{BASE}/services/web/proxy/") as response:
            return "no endpoints available" in await response.text()

    path = "/apis/discovery.k8s.io/v1/namespaces/proxy-1/endpointslices/web-1"
    stored = await api.get(path)
    stored["endpoints"][0]["targetRef"] = {"kind": "Pod", "name": "web"}
    await api.put(path, stored)
    assert await is_refused()
    await api.post(f"{BASE}/serviceaccounts", {"metadata": {"name": "default"}})
    spec = {"containers": [{"name": "main", "image": "app:1"}]}
    pod = await api.post(f"{BASE}/pods", {"metadata": {"name": "web"}, "spec": spec})
    assert await is_refused()
    for phase, expected in (("Running", False), ("Failed", True)):
        pod["status"] |= {"podIP": lan_address, "phase": phase}
        pod = await api.put(f"{BASE}/pods/web/status", pod)
        assert await is_refused() == expected

"""A fake extension API server, and an API server that has a Service pointing to it."""

import asyncio
import base64
import json
import ssl
from datetime import UTC, datetime
from functools import partial

import aiohttp
import pytest
from aiohttp import web

from edgekube.apiserver.aggregation.extension_server import FrontProxy
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.client.typed import Client
from edgekube.lib import pki
from tests.support import waiting

ADMIN = User("admin", ("system:masters", "system:authenticated"))
API_SERVICES = "/apis/apiregistration.k8s.io/v1/apiservices"
DEFAULT = "/api/v1/namespaces/default"
GROUP = "/apis/wardle.example.com/v1alpha1"
SECONDS = 30.0


until = partial(waiting.until, seconds=SECONDS, interval=0.05)


def available(api_service):
    """Return the status and reason of an APIService's Available condition, or None if it has none."""
    conditions = (api_service.get("status") or {}).get("conditions") or ()
    return next(((c["status"], c["reason"]) for c in conditions if c["type"] == "Available"), None)


class Echo:
    """Echoes the bytes of an upgraded connection until it receives "stop"."""

    def __init__(self, transport):
        self.transport = transport
        self.ended = asyncio.Event()

    def feed_data(self, data):
        if data.endswith(b"stop"):
            self.transport.close()
            self.ended.set()
        else:
            self.transport.write(b"<" + data + b">")
        return False, b""

    def feed_eof(self):
        self.ended.set()


class Wardle:
    """An extension API server that trusts its front proxy and keeps Flunder objects in memory."""

    def __init__(self):
        self.requests = []
        self.flunders = {}
        self.port = 0
        self.bundle = ""
        self.peers = []
        self.slow_request_started = asyncio.Event()
        self.finish_slow_request = asyncio.Event()
        self.documents = {}
        self.probes = []
        self.discovery_failures = 0

    async def discovery(self, request):
        self.record_request(request)
        if self.discovery_failures:
            self.discovery_failures -= 1
            return web.Response(status=500)
        resources = [
            {
                "name": "flunders",
                "singularName": "flunder",
                "namespaced": True,
                "kind": "Flunder",
                "verbs": ["create", "get", "list", "watch"],
                "shortNames": ["fl"],
            },
            {
                "name": "flunders/status",
                "singularName": "",
                "namespaced": True,
                "kind": "Flunder",
                "verbs": ["get"],
            },
        ]
        return web.json_response(
            {
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": "wardle.example.com/v1alpha1",
                "resources": resources,
            }
        )

    def record_request(self, request):
        probe = request.path == GROUP or request.path.startswith("/openapi/")
        recorded = self.probes if probe else self.requests
        recorded.append((request.method, request.path_qs, list(request.headers.items())))
        self.peers.append(request.transport.get_extra_info("peercert"))

    async def upgrade(self, request):
        """Switch to a protocol that the proxy does not know.

        Send a greeting, and then echo the input until the client sends "stop".
        """
        request.protocol.set_parser(echo := Echo(request.transport))
        head = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n"
        request.transport.write(f"{head}X-Stream-Protocol-Version: v4.channel.k8s.io\r\n\r\nhello".encode())
        await echo.ended.wait()
        response = web.StreamResponse()
        response.force_close()
        return response

    def document(self, request):
        if (tree := self.documents.get(request.path)) is None:
            return web.json_response({}, status=404)
        tag = f'"{len(json.dumps(tree))}"'
        if request.headers.get("If-None-Match") == tag:
            return web.Response(status=304)
        return web.json_response(tree, headers={"ETag": tag})

    async def serve(self, request):
        self.record_request(request)
        if request.headers.get("Upgrade", "").startswith("SPDY"):
            return await self.upgrade(request)
        if "slow" in request.query:
            self.slow_request_started.set()
            await self.finish_slow_request.wait()
        if request.path.startswith("/openapi/"):
            return self.document(request)
        if "warn" in request.query:
            return web.json_response({}, headers=[("Warning", '299 - "a"'), ("Warning", '299 - "b"')])
        if "watch" in request.query:
            response = web.StreamResponse(headers={"Content-Type": "application/json"})
            await response.prepare(request)
            await response.write(b'{"type":"ADDED","object":{}}\n')
            await asyncio.sleep(60)
            return response
        if request.method == "POST":
            tree = await request.json()
            self.flunders[tree["metadata"]["name"]] = tree
            return web.json_response(tree, status=201)
        return web.json_response({"kind": "FlunderList", "items": list(self.flunders.values())})


@pytest.fixture
async def wardle(tmp_path, lan_address):
    now = datetime.now(UTC)
    authority = pki.new_authority("wardle", now)
    proxies = pki.new_authority("front-proxy-ca", now)
    serving = pki.issue(authority, pki.Subject(name="w", hosts=("wardle.default.svc",)), now)
    serving.save(tmp_path / "crt", tmp_path / "key")
    pki.issue(proxies, pki.Subject(name="front-proxy-client"), now).save(
        tmp_path / "proxy.crt", tmp_path / "proxy.key"
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cadata=proxies.certificate.decode())
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    server = Wardle()
    server.bundle = base64.b64encode(authority.certificate).decode()
    server.proxy = FrontProxy(certificate=tmp_path / "proxy.crt", key=tmp_path / "proxy.key")
    server.authority = proxies.certificate.decode()

    async def served(request):
        return await server.serve(request)

    app = web.Application()
    app.router.add_get(GROUP, server.discovery)
    app.router.add_route("*", "/{tail:.*}", served)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, lan_address, 0, ssl_context=context).start()
    server.port = runner.addresses[0][1]
    server.stop = runner.cleanup
    yield server
    await runner.cleanup()


@pytest.fixture
async def extended(make_server, start, store, wardle, lan_address):
    """Yield an API server that has the extension server's Service and endpoints.

    Its `session` attribute is an HTTP client session, which can authenticate as joe or as an admin.
    """
    async with start(make_server(store, front_proxy=wardle.proxy)) as api:
        config = BootstrapConfig(
            address="192.0.2.1",
            service_cidr="10.43.0.0/24",
            client_authority="CLIENTS",
            front_proxy_authority=wardle.authority,
        )
        await bootstrap(Client(api.server.local(ADMIN)), config)
        await api.post(
            f"{DEFAULT}/services", {"metadata": {"name": "wardle"}, "spec": {"ports": [{"port": 443}]}}
        )
        await api.post(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            {
                "metadata": {"name": "w-1", "labels": {"kubernetes.io/service-name": "wardle"}},
                "addressType": "IPv4",
                "ports": [{"name": "", "port": wardle.port}],
                "endpoints": [{"addresses": [lan_address]}],
            },
        )
        listening = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
        address = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        async with aiohttp.ClientSession(address) as session:
            api.session = session
            yield api
        listening.close()


def api_service(**spec):
    return {
        "metadata": {"name": "v1alpha1.wardle.example.com"},
        "spec": {
            "group": "wardle.example.com",
            "version": "v1alpha1",
            "groupPriorityMinimum": 2000,
            "versionPriority": 10,
            "service": {"namespace": "default", "name": "wardle"},
            **spec,
        },
    }


async def http_request(api, path, method="GET", token="admin-token", **more):
    """Send an HTTP request to the API server, and return the status code and the decoded body."""
    headers = {"Authorization": f"Bearer {token}", **more.pop("headers", {})}
    async with api.session.request(method, path, headers=headers, **more) as response:
        return response.status, json.loads(await response.text())


async def wait_for_availability(api, expected):
    """Wait until the APIService's Available condition has the expected status and reason."""

    async def check():
        found = await api.call("GET", f"{API_SERVICES}/v1alpha1.wardle.example.com")
        return found if available(found) == expected else None

    return await until(check)


async def register_api_service(api, wardle):
    """Create the APIService, and wait until it is available."""
    await api.post(API_SERVICES, api_service(caBundle=wardle.bundle))
    await wait_for_availability(api, ("True", "Passed"))

"""Tests the memory limits of the whole API server with uvloop and TLS, which hide some of their buffers."""

import asyncio
import contextlib
import gzip
import itertools
import json
import socket
import ssl
import struct
import time
import tracemalloc
import zlib
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest
import uvloop

from edgekube.api.kinds.core_v1 import CONFIG_MAPS, SECRETS
from edgekube.apiserver.dialer import service_dialer
from edgekube.apiserver.serving import websocket
from edgekube.apiserver.serving.connection_budget import GIB, ConnectionBudget
from edgekube.apiserver.streams import spdy
from edgekube.lib import pki
from edgekube.lib.process.machine_memory import resident_bytes
from tests.support.apiserver.api import Api, running
from tests.support.apiserver.connections import MAPS
from tests.support.apiserver.extension_server import API_SERVICES, GROUP, api_service, until
from tests.support.waiting import SLOWDOWN

pytestmark = pytest.mark.attack("user", "exhausts the server's memory with streams and unread watches")

MIB = 1 << 20
PODS = "/api/v1/namespaces/default/pods"
FORWARD = f"{PODS}/p/portforward?ports={','.join(['80'] * 100)}"
SERVICES = "/api/v1/namespaces/default/services"
PAGE = f"{SERVICES}/web/proxy/"
PAGE_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: %d\r\n\r\n"


class StalledPod:
    """A gateway and its stream, for a pod that neither reads nor writes."""

    async def open(self, _node, _request):
        return self

    async def send(self, _channel, _data):
        await asyncio.Event().wait()

    async def receive(self):
        await asyncio.Event().wait()

    async def close(self, _reason=""):
        pass


def anonymous_context(protocol):
    """Return a TLS context that needs no certificate."""
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("aNULL:@SECLEVEL=0")
    # The system's OpenSSL configuration may prefer P-384, with which a handshake takes four times as long.
    context.set_ecdh_curve("prime256v1")
    return context


def small_socket(address):
    """Return a socket whose receive buffer cannot grow to hold a whole unread response."""
    client = socket.socket(*address[:3])
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
    return client


@pytest.fixture
def serving(make_server, store, pod):
    @contextlib.asynccontextmanager
    async def serving(used_bytes=None):
        """Yield a server with 1 GiB of memory, and a session of a user who may edit one namespace.

        By default, the server uses 150 MiB and what this process gains. Its size depends on earlier tests.
        """
        offset = 150 * MIB - resident_bytes()
        async with (
            asyncio.timeout(30 * SLOWDOWN),
            running(make_server(store, gateway=StalledPod())) as server,
        ):
            server.http.budget = ConnectionBudget(GIB, used_bytes or (lambda: offset + resident_bytes()))
            api = Api(server)
            rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
            rules = [
                {
                    "apiGroups": [""],
                    "resources": ["configmaps", "secrets", "pods/portforward", "services/proxy"],
                    "verbs": ["*"],
                }
            ]
            await api.post(f"{rbac}/roles", {"metadata": {"name": "joe"}, "rules": rules})
            role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "joe"}
            binding = {"roleRef": role, "subjects": [{"kind": "User", "name": "joe"}]}
            await api.post(f"{rbac}/rolebindings", {"metadata": {"name": "joe"}, **binding})
            await api.post("/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
            await api.post(PODS, pod("p", nodeName="n1"))
            listening = socket.create_server(("127.0.0.1", 0))
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16384)
            task = asyncio.create_task(server.serve([listening], anonymous_context(ssl.PROTOCOL_TLS_SERVER)))
            responses = []

            async def remember(request, send):
                responses.append(await send(request))
                return responses[-1]

            try:
                async with aiohttp.ClientSession(
                    f"https://127.0.0.1:{listening.getsockname()[1]}",
                    middlewares=[remember],
                    headers={"Authorization": "Bearer joe-token"},
                    connector=aiohttp.TCPConnector(
                        ssl=anonymous_context(ssl.PROTOCOL_TLS_CLIENT), socket_factory=small_socket
                    ),
                ) as session:
                    yield api, session
            finally:
                # The tests leave streams open. aiohttp warns if the garbage collector closes them.
                for response in responses:
                    response.close()
                task.cancel()
                await asyncio.wait([task])

    return serving


def test_single_port_forward_is_closed_when_it_fills_the_memory(serving):
    async def check():
        start = resident_bytes()
        async with serving(lambda: 448 * MIB + resident_bytes() - start) as (_, session):
            start = resident_bytes()
            tunnel = await session.ws_connect(FORWARD, protocols=["v4.channel.k8s.io"])
            sent_mib = 0
            with contextlib.suppress(ConnectionError):
                while sent_mib < 300:
                    await tunnel.send_bytes(bytes([sent_mib % 100 * 2]) + b"x" * MIB)
                    await asyncio.sleep(0)
                    sent_mib += 1
            assert 32 < sent_mib < 300, f"the server grew by {(resident_bytes() - start) // MIB} MiB"

    uvloop.run(check())


@pytest.mark.parametrize(
    ("ports", "messages", "is_closed"),
    [
        (20, [], True),
        (4, [(0, 1), (2, 1), (4, 1), (6, 1)], True),
        (1, [(100, 5)], True),
        (1, [(100, 1)] * 8, False),
    ],
    ids=["connections", "queued input", "one message", "input that is not kept"],
)
def test_stream_buffers_are_limited_before_the_memory_is_short(serving, ports, messages, is_closed):
    async def is_open(tunnel):
        await tunnel.ping()
        async for message in tunnel:
            if message.type is aiohttp.WSMsgType.PONG:
                return True
        return False

    async def check():
        used_mib = 0
        async with serving(lambda: used_mib * MIB) as (api, session):
            api.server.http.budget._stream_limit = 5 * MIB
            path = f"{PODS}/p/portforward?ports=80"
            small = await session.ws_connect(path, autoping=False)
            has_survived = False
            with contextlib.suppress(ConnectionError, aiohttp.ClientConnectionError):
                tunnel = await session.ws_connect(path + ",80" * (ports - 1), autoping=False)
                for channel, size in messages:
                    await tunnel.send_bytes(bytes([channel]) + bytes(size * MIB))
                has_survived = await is_open(tunnel)
            assert has_survived != is_closed
            used_mib = 600
            api.server.http.budget.relieve_pressure()
            assert await is_open(small)

    uvloop.run(check())


def test_memory_is_checked_without_requests_and_only_streams_of_a_small_user_are_closed(serving):
    async def check():
        used_mib = 100
        async with serving(lambda: used_mib * MIB) as (api, session):
            tunnel = await session.ws_connect(FORWARD, protocols=["v4.channel.k8s.io"])
            watch = await session.ws_connect(f"{MAPS}?watch=true&fieldSelector=metadata.name=a")
            await asyncio.sleep(0.7)
            assert len(api.server.http.protocols.connections) == 2
            used_mib = 600
            await asyncio.sleep(1.2)
            assert len(api.server.http.protocols.connections) == 1
            assert len([message async for message in tunnel]) <= 200
            await api.post(MAPS, {"metadata": {"name": "a"}})
            assert (await watch.receive_json())["type"] == "ADDED"

    uvloop.run(check())


@pytest.mark.parametrize("is_websocket", [False, True])
def test_large_event_is_counted_until_the_client_has_read_it(serving, is_websocket):
    async def check():
        async with serving(lambda: 0) as (api, session):
            url = f"{MAPS}?watch=true&fieldSelector=metadata.name=a"
            watch = await (
                session.ws_connect(url) if is_websocket else session.get(url, read_bufsize=4 * MIB)
            )
            connection = (watch._response if is_websocket else watch).connection
            connection.transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_RCVBUF, 65536
            )
            connection.transport.pause_reading()
            text = "<é" * 330_000
            await api.post(MAPS, {"metadata": {"name": "a"}, "data": {"a": text}})
            await asyncio.sleep(0.3)
            assert sum(api.server.http.budget._output.values()) > len(text)
            connection.transport.resume_reading()
            line = await (watch.receive_str() if is_websocket else watch.content.readline())
            assert json.loads(line)["object"]["data"] == {"a": text}
            await asyncio.sleep(0.1)
            assert not api.server.http.budget._output
            connection.close()

    uvloop.run(check())


@pytest.fixture
def backend(monkeypatch):
    async def allow_loopback(_host, _port):
        return "127.0.0.1"

    monkeypatch.setattr(service_dialer, "resolve_allowed", allow_loopback)

    async def backend(api, respond, tls=None):
        """Create the Service `web`, whose pod calls `respond(writer)` for each request."""

        async def serve(reader, writer):
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                await reader.readuntil(b"\r\n\r\n")
                await respond(writer)
                await reader.read()

        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
        await api.post(SERVICES, {"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}})
        await api.post(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            {
                "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": "IPv4",
                "ports": [{"port": server.sockets[0].getsockname()[1]}],
                "endpoints": [{"addresses": ["192.0.2.10"]}],
            },
        )
        return contextlib.closing(server)

    return backend


def test_proxy_does_not_queue_unrequested_responses_of_a_pod(serving, backend):
    page = b" " * (3 * MIB)

    async def flood(writer):
        writer.write(PAGE_HEAD % len(page) + page)
        await asyncio.sleep(0.5)
        for _ in range(100):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nx" * 1000)
            await writer.drain()
            await asyncio.sleep(0.005)

    async def check():
        start = resident_bytes()
        async with serving(lambda: 500 * MIB + resident_bytes() - start) as (api, session):
            with await backend(api, flood):
                response = await session.get(PAGE)
                start = resident_bytes()
                await asyncio.sleep(3)
                assert (resident_bytes() - start) // MIB < 30
                assert await response.read() == page

    uvloop.run(check())


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_proxied_page_is_counted_until_the_client_has_read_it(serving, backend, missing_bytes):
    page = b" " * (3 * MIB)

    async def check():
        may_finish = asyncio.Event()

        async def respond(writer):
            writer.write(PAGE_HEAD % (len(page) + missing_bytes) + page)
            await may_finish.wait()
            writer.write(b" " * missing_bytes)

        async with serving(lambda: 0) as (api, session):
            with await backend(api, respond):
                request = asyncio.ensure_future(session.get(PAGE))
                await asyncio.sleep(1)
                held = sum(api.server.http.budget._output.values())
                may_finish.set()
                assert len(await (await request).read()) == len(page) + missing_bytes
                assert held == len(page)
                await asyncio.sleep(0.1)
                assert not api.server.http.budget._output

    uvloop.run(check())


def test_rewriting_proxied_pages_does_not_block_the_event_loop(serving, backend):
    page = b'<a href="/a">' * 40_000

    async def respond(writer):
        writer.write(PAGE_HEAD % len(page) + page)

    async def check():
        async with serving(lambda: 0) as (api, session):
            with await backend(api, respond):
                start = time.process_time(), time.thread_time()
                response = await session.get(PAGE)
                assert await response.text() == f'<a href="{PAGE}a">' * 40_000
                assert time.thread_time() - start[1] < (time.process_time() - start[0]) / 2

    uvloop.run(check())


def test_websocket_watch_is_closed_only_if_the_client_does_not_read(serving, monkeypatch):
    monkeypatch.setattr(websocket, "DRAIN_TIMEOUT_SECONDS", 1.0)

    async def check():
        async with serving(lambda: 0) as (api, session):
            url = f"{MAPS}?watch=true&fieldSelector=metadata.name=a"
            reading = await session.ws_connect(url)
            stalled = await session.ws_connect(url)
            transport = stalled._response.connection.transport
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
            transport.pause_reading()
            await api.post(MAPS, {"metadata": {"name": "a"}, "data": {"a": "<é" * 330_000}})
            assert (await reading.receive_json())["type"] == "ADDED"
            await asyncio.sleep(1.5)
            count = len(api.server.http.protocols.connections)
            transport.abort()
            assert count == 1

    uvloop.run(check())


@pytest.mark.parametrize(("header_count", "status"), [(10, 200), (100, 503)])
def test_proxy_refuses_large_response_headers(serving, backend, header_count, status):
    async def respond(writer):
        writer.write(b"HTTP/1.1 200 OK\r\n" + b"X-A: %b\r\n" % (b"a" * 8000) * header_count)
        writer.write(b"Content-Length: 0\r\n\r\n")

    async def check():
        async with serving(lambda: 0) as (api, session):
            with await backend(api, respond):
                response = await session.get(PAGE)
                assert response.status == status
                assert ("response headers exceed" in await response.text()) == (status == 503)

    uvloop.run(check())


@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")
def test_proxy_frees_a_request_body_that_the_pod_does_not_read(serving, backend):
    body = b"x" * (3 * MIB - 1024)

    async def check():
        finished = asyncio.Event()

        async def respond(writer):
            writer.transport.pause_reading()
            await asyncio.sleep(0.02)
            writer.write(PAGE_HEAD % 2 + b"ok")
            await finished.wait()

        async def post(session):
            response = await session.post(PAGE, data=body, headers={"Connection": "close"})
            assert await response.read() == b"ok"

        async with serving() as (api, session):
            with await backend(api, respond) as server:
                # Small segments keep the kernel's send buffer as small as it is on a real network.
                server.sockets[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
                await post(session)
                start = resident_bytes()
                for _ in range(50):
                    await post(session)
                grown_mib = (resident_bytes() - start) // MIB
                finished.set()
                assert grown_mib < 60

    uvloop.run(check())


def test_proxied_tag_with_many_attributes_is_not_parsed(serving, backend):
    tag = "<a " + "b " * 250_000 + ">"
    page = f'<a href="/a">{tag}'.encode()

    async def respond(writer):
        writer.write(PAGE_HEAD % len(page) + page)

    async def check():
        async with serving() as (api, session):
            with await backend(api, respond):
                tracemalloc.start()
                try:
                    text = await (await session.get(PAGE)).text()
                    peak_mib = tracemalloc.get_traced_memory()[1] // MIB
                finally:
                    tracemalloc.stop()
                assert text == f'<a href="{PAGE}a">{tag}'
                assert peak_mib < 50

    uvloop.run(check())


def spdy_streams(request_ids):
    """Return SYN_STREAM frames that open one port-forward error stream for each request ID."""
    deflate = zlib.compressobj(zdict=spdy.DICTIONARY)
    frames = b""
    for number, request_id in enumerate(request_ids):
        strings = (b"streamtype", b"error", b"requestid", request_id.encode())
        block = struct.pack(">I", 2) + b"".join(struct.pack(">I", len(each)) + each for each in strings)
        body = struct.pack(">IIH", 2 * number + 1, 0, 0)
        body += deflate.compress(block) + deflate.flush(zlib.Z_SYNC_FLUSH)
        frames += struct.pack(">HHI", 0x8003, 1, len(body)) + body
    return frames


def test_compressed_spdy_headers_cannot_fill_the_memory_between_two_checks(serving):
    # One emoji makes Python store each character of the string in four bytes.
    frames = spdy_streams(f"\N{GRINNING FACE}{number}" + "a" * 1980 for number in range(1000))

    async def check():
        start = resident_bytes()
        sizes = [0]

        def used_bytes():
            sizes.append(resident_bytes() - start)
            return 450 * MIB + sizes[-1]

        async with serving(used_bytes) as (_, session):
            url = f"{PODS}/p/portforward"
            protocols = ["SPDY/3.1+portforward.k8s.io"]
            tunnels = [await session.ws_connect(url, protocols=protocols) for _ in range(80)]
            await tunnels[0].send_bytes(spdy_streams(["valid"]))
            assert (await tunnels[0].receive()).type is aiohttp.WSMsgType.BINARY
            for tunnel in tunnels[1:]:
                await tunnel.send_bytes(frames)
            await asyncio.sleep(2)
            used_bytes()
            assert max(sizes) // MIB < 250

    uvloop.run(check())


TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
INCOMPLETE_UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket"}


@pytest.mark.parametrize(
    ("resource", "accept", "refusal"),
    [
        (CONFIG_MAPS, TABLE, "includeObject"),
        (CONFIG_MAPS, TABLE, "Unsupported version"),
        (CONFIG_MAPS, "application/json", "Unsupported version"),
        (CONFIG_MAPS, "application/vnd.kubernetes.protobuf", "Unsupported version"),
        (SECRETS, "application/json", "Unsupported version"),
    ],
)
def test_watch_that_fails_before_its_first_event_is_removed_from_the_cache(
    serving, resource, accept, refusal
):
    async def check():
        async with serving() as (api, session):
            watchers = api.server.caches.of(resource)._watchers
            before = len(list(watchers.all()))
            url = f"/api/v1/namespaces/default/{resource.plural}?watch=true"
            headers = {"Accept": accept}
            async with (
                session.get(f"{url}&includeObject=invalid", headers=headers)
                if refusal == "includeObject"
                else session.get(url, headers=headers | INCOMPLETE_UPGRADE)
            ) as refused:
                assert refused.status == 400
                assert refusal in await refused.text()
            assert len(list(watchers.all())) == before
            async with session.get(url, headers=headers) as accepted:
                assert accepted.status == 200
                assert len(list(watchers.all())) == before + 1

    uvloop.run(check())


async def status_of(session, target):
    context = anonymous_context(ssl.PROTOCOL_TLS_CLIENT)
    reader, writer = await asyncio.open_connection("127.0.0.1", session._base_url.port, ssl=context)
    with contextlib.closing(writer):
        writer.write(f"GET {target} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer joe-token\r\n\r\n".encode())
        return int((await reader.readline()).split()[1])


@pytest.mark.parametrize("template", ["/?{}\N{GRINNING FACE}", "http://a/?{}", "http://{}/"])
def test_long_url_that_would_fill_the_url_caches_is_refused(serving, template):
    async def check():
        async with serving() as (_, session):
            assert await status_of(session, template.format("a" * 200_000)) == 431
            assert await status_of(session, template.format("a")) != 431
            assert await status_of(session, f"{MAPS}?{'a' * 200_000}") == 200

    uvloop.run(check())


@pytest.mark.parametrize(
    ("start_of_flood", "unit", "status"),
    [
        (b"", b"HTTP/1.1 200 OK\r\nContent-Length:1\r\n\r\nx", 200),
        (b"", b"HTTP/1.1 103 \r\n\r\n", 503),
        (b"HTTP/1.1 103 \r\n\r\n" + PAGE_HEAD % 250_000, b" ", 200),
    ],
    ids=["final", "informational", "valid"],
)
def test_pod_cannot_fill_the_memory_with_simultaneous_floods_of_responses(
    serving, backend, *, start_of_flood, unit, status
):
    flood = start_of_flood + unit * (250_000 // len(unit))

    async def check():
        writers = asyncio.Queue()
        async with serving() as (api, session):
            with await backend(api, writers.put):
                requests = [asyncio.ensure_future(session.get(PAGE)) for _ in range(20)]
                waiting = [await writers.get() for _ in requests]
                start = resident_bytes()
                for writer in waiting:
                    writer.write(flood)
                done, _ = await asyncio.wait(requests)
                grown_mib = (resident_bytes() - start) // MIB
                for request in done:
                    await request.result().read()
                assert grown_mib < 50
                assert {request.result().status for request in done} == {status}

    uvloop.run(check())


@pytest.mark.parametrize(
    ("start_of_response", "status"),
    [
        (b"HTTP/1.1 200 OK\r\n", 503),
        (b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n", 503),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 900000\r\n\r\n", 200),
    ],
    ids=["headers", "trailers", "valid-body"],
)
def test_pod_cannot_fill_the_memory_with_unfinished_headers(serving, backend, start_of_response, status):
    flood = start_of_response + f"X: \N{GRINNING FACE}{'a' * 8100}\r\n".encode() * 120

    async def check():
        writers = asyncio.Queue()
        async with serving() as (api, session):
            with await backend(api, writers.put):
                requests = [asyncio.ensure_future(session.get(PAGE)) for _ in range(20)]
                waiting = [await writers.get() for _ in requests]
                start = resident_bytes()
                for writer in waiting:
                    writer.write(flood)
                done, _ = await asyncio.wait(requests)
                assert (resident_bytes() - start) // MIB < 60
                for request in done:
                    await request.result().read()
                assert {request.result().status for request in done} == {status}

    uvloop.run(check())


@pytest.mark.parametrize("content_type", [b"text/html", b"text/plain"])
def test_tiny_chunks_from_a_pod_do_not_block_the_event_loop(serving, backend, content_type):
    head = b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\nTransfer-Encoding: chunked\r\n\r\n" % content_type

    async def check():
        writers = asyncio.Queue()
        async with serving() as (api, session):
            with await backend(api, writers.put):

                async def fetch():
                    return await (await session.get(PAGE)).read()

                pages = asyncio.gather(*(fetch() for _ in range(5)))
                for writer in [await writers.get() for _ in range(5)]:
                    writer.write(head + b"1\r\nx\r\n" * 40_000 + b"0\r\n\r\n")
                times = [time.thread_time()]
                while not pages.done():
                    await asyncio.sleep(0)
                    times.append(time.thread_time())
                assert await pages == [b"x" * 40_000] * 5
                longest = max(after - before for before, after in itertools.pairwise(times))
                assert longest < (times[-1] - times[0]) / 4

    uvloop.run(check())


@pytest.mark.parametrize(
    "parameters", [b";a" * 4000, b"(" * 8000, b"; charset=utf-8"], ids=["parameters", "comments", "valid"]
)
def test_content_type_from_a_pod_does_not_block_the_event_loop(serving, backend, parameters):
    page = b'<a href="/a">'

    async def check():
        writers = asyncio.Queue()
        async with serving() as (api, session):
            with await backend(api, writers.put):
                requests = asyncio.gather(*(session.get(PAGE) for _ in range(10)))
                for number, writer in enumerate([await writers.get() for _ in range(10)]):
                    # Each header is different, because aiohttp caches the parsed value.
                    content_type = b"Text/HTML ;n=%d%b" % (number, parameters)
                    writer.write((PAGE_HEAD % len(page)).replace(b"text/html", content_type) + page)
                start = time.thread_time()
                responses = await requests
                assert time.thread_time() - start < SLOWDOWN
                for response in responses:
                    assert await response.read() == f'<a href="{PAGE}a">'.encode()

    uvloop.run(check())


@pytest.mark.parametrize("has_backlog", [False, True])
def test_watches_do_not_convert_large_events_all_at_once(serving, has_backlog):
    request = (
        f"GET {MAPS}?watch=true&includeObject=Object&labelSelector=a HTTP/1.1\r\nHost: x\r\n"
        "Authorization: Bearer joe-token\r\nAccept: application/json;as=Table;v=v1;g=meta.k8s.io\r\n\r\n"
    ).encode()

    async def create(api, name, size):
        await api.post(MAPS, {"metadata": {"name": name, "labels": {"a": "b"}}, "data": {"a": "x" * size}})

    async def check():
        async with serving() as (api, session):
            server = (await session.get("/version")).url
            clients = []
            for _ in range(20 if has_backlog else 300):
                client = small_socket((socket.AF_INET, socket.SOCK_STREAM, 0))
                client.connect((server.host, server.port))
                context = anonymous_context(ssl.PROTOCOL_TLS_CLIENT)
                reader, writer = await asyncio.open_connection(sock=client, ssl=context, server_hostname="x")
                writer.write(request)
                assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
                writer.transport.pause_reading()
                clients.append((reader, writer))
            if has_backlog:
                for number in range(21):
                    await create(api, f"map-{number}", 1_000_000)
            tracemalloc.start()
            try:
                if has_backlog:
                    for _, writer in clients:
                        writer.transport.resume_reading()
                    reads = (reader.readexactly(1_100_000) for reader, _ in clients)
                    await asyncio.gather(*reads, return_exceptions=True)
                else:
                    await create(api, "map", 1_000_000)
                    await asyncio.sleep(2)
                peak_mib = tracemalloc.get_traced_memory()[1] // MIB
            finally:
                tracemalloc.stop()
                for _, writer in clients:
                    writer.transport.abort()
            assert 1 < peak_mib < (150 if has_backlog else 450)

    uvloop.run(check())


@pytest.mark.attack("stolen board", "answers the probes of an extension API server with a huge document")
@pytest.mark.parametrize("hostile_response", [0, 1, 2], ids=["discovery", "index", "openapi"])
def test_document_of_an_extension_server_cannot_fill_the_memory(serving, backend, tmp_path, hostile_response):
    now = datetime.now(UTC)
    certificate = pki.issue(pki.new_authority("a", now), pki.Subject(name="w", hosts=("w",)), now)
    certificate.save(tmp_path / "crt", tmp_path / "key")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    bodies = [gzip.compress(b'{"resources":[{"name":"flunders","kind":"Flunder"}]}')] * 3
    bodies[hostile_response] = gzip.compress(b"[" + b"[[[[[[[]]]]]]]," * 500_000 + b"0]")

    async def respond(writer):
        body = bodies.pop(0)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(body))
        writer.write(body)

    async def check():
        async with serving() as (api, _):
            with await backend(api, respond, tls):
                Path("/proc/self/clear_refs").write_text("5")  # This resets the peak of resident memory.
                start = resident_bytes()
                service = {"namespace": "default", "name": "web", "port": 80}
                await api.post(API_SERVICES, api_service(service=service, insecureSkipTLSVerify=True))

                async def is_probed():
                    extension = api.server._aggregation.find(GROUP)
                    return (
                        extension if extension and not bodies and extension.document_fetched_at > 0 else None
                    )

                extension = await until(is_probed)
                peak_kib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
                assert (peak_kib * 1024 - start) // MIB < 100
                assert len(extension.resources) == (1 if hostile_response else 0)

    uvloop.run(check())


@pytest.mark.parametrize("separator", ["", "?"], ids=["path", "query"])
def test_long_proxied_urls_do_not_stay_in_memory(serving, backend, separator):
    async def respond(writer):
        writer.write(PAGE_HEAD % 2 + b"ok")

    async def check():
        async with serving() as (api, session):
            with await backend(api, respond):
                assert await status_of(session, f"{PAGE}{separator}{'{' * 8000}") == 200
                start = resident_bytes()
                targets = [f"{PAGE}{separator}{number}{'{' * 250_000}" for number in range(10)]
                statuses = {await status_of(session, target) for target in targets}
                assert (resident_bytes() - start) // MIB < 15
                assert statuses == {400}

    uvloop.run(check())

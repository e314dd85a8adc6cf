"""Tests the API server over TLS, with HTTP and WebSocket clients."""

import asyncio
import base64
import contextlib
import gzip
import io
import ssl
import sys

import aiohttp
import msgspec
import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.user import User
from edgekube.client.https import HttpsTransport
from edgekube.client.typed import Client
from edgekube.lib.formats.protobuf import records
from tests.support.apiserver.https import cluster

__all__ = ["cluster"]

ADMIN = User("admin", ("system:masters",))
MAPS = "/api/v1/namespaces/default/configmaps"


@pytest.fixture
async def session(cluster):
    tls = ssl.create_default_context(cadata=cluster.ca.certificate.decode())
    headers = {"Authorization": "Bearer admin-token", "Content-Type": "application/json"}
    async with aiohttp.ClientSession(
        cluster.url, connector=aiohttp.TCPConnector(ssl=tls), headers=headers, auto_decompress=False
    ) as found:
        yield found


async def test_api_server_closes_oldest_connections_without_tls_handshake_at_its_connection_limit(
    cluster, session, monkeypatch
):
    monkeypatch.setattr(cluster.server.http.limits.unauthenticated, "_limit", 10)
    port = int(cluster.url.rpartition(":")[2])
    idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(12)]
    async with asyncio.timeout(5):
        assert [await reader.read() for reader, _ in idle[:2]] == [b"", b""]
    async with session.get("/version") as response:
        assert response.status == 200
    for _, writer in idle:
        writer.close()


async def test_user_is_identified_by_client_certificate_token_or_impersonation(cluster):
    path = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
    for access, name in (
        (cluster.certificate("ann", "system:masters"), "ann"),
        (cluster.access(token="joe-token"), "joe"),
        (cluster.access(token="admin-token", impersonate="eve"), "eve"),
    ):
        async with HttpsTransport(access) as transport:
            response = msgspec.json.decode(await transport.raw("POST", path, body=b"{}"))
            assert response["status"]["userInfo"]["username"] == name


async def test_anonymous_client_gets_only_public_paths_and_invalid_token_gets_401(cluster, session):
    async with session.get("/version", headers={"Authorization": ""}) as response:
        assert response.status == 200
    async with session.get(MAPS, headers={"Authorization": ""}) as response:
        assert response.status == 403
    async with session.get("/version", headers={"Authorization": "Bearer none"}) as response:
        assert (response.status, (await response.json())["message"]) == (401, "Unauthorized")


async def test_edgekube_api_client_can_create_and_patch_and_watch_objects_over_https(cluster):
    async with HttpsTransport(cluster.certificate("ann", "system:masters")) as transport:
        client = Client(transport)
        meta = meta_v1.ObjectMeta(namespace="default", name="a")
        await client.create(CONFIG_MAPS, core_v1.ConfigMap(metadata=meta, data={"x": "1"}))
        events = client.watch(CONFIG_MAPS, namespace="default")
        assert (await anext(events)).object.data == {"x": "1"}
        await client.patch(CONFIG_MAPS, Key("default", "a"), {"data": {"x": "2"}})
        assert (await anext(events)).object.data == {"x": "2"}
        await events.aclose()


async def test_body_over_the_size_limit_is_rejected_with_413(session):
    async with session.post(MAPS, data=io.BytesIO(b" " * (3 * 1024 * 1024 + 1))) as response:
        assert (response.status, (await response.json())["reason"]) == (413, "RequestEntityTooLarge")


async def test_api_server_does_not_log_malformed_http_requests(cluster, session, caplog):
    """Otherwise unauthenticated clients could fill the disk with one traceback per request."""
    async with session.post(MAPS, data=b"abc", headers={"Content-Encoding": "gzip"}) as response:
        assert (response.status, (await response.json())["reason"]) == (400, "BadRequest")
    both = {"Content-Length": "3", "Transfer-Encoding": "chunked"}
    address = cluster.url.removeprefix("https://").split(":")
    reader, writer = await asyncio.open_connection(*address, ssl=ssl._create_unverified_context())
    head = "".join(f"{name}: {value}\r\n" for name, value in both.items())
    writer.write(f"POST {MAPS} HTTP/1.1\r\nHost: x\r\n{head}\r\n".encode())
    assert b" 400 " in await reader.readline()
    writer.close()
    assert not caplog.records


@pytest.mark.parametrize("bits", [64, 32])
async def test_large_response_is_complete_and_gzip_compressed_on_request(session, monkeypatch, bits):
    if bits == 32:
        monkeypatch.setitem(sys.modules, "zlib_ng", None)
    for number in range(4):
        body = {"metadata": {"name": f"m{number}"}, "data": {"x": "y" * 200_000}}
        async with session.post(MAPS, data=msgspec.json.encode(body)) as response:
            assert response.status == 201
    async with session.get(MAPS, headers={"Accept-Encoding": "identity"}) as response:
        plain = await response.read()
    assert len(msgspec.json.decode(plain)["items"]) == 4
    async with session.get(MAPS, headers={"Accept-Encoding": "gzip"}) as response:
        assert response.headers["Content-Encoding"] == "gzip"
        assert gzip.decompress(await response.read()) == plain


async def test_request_with_expect_100_continue_succeeds(session):
    body = b'{"metadata": {"name": "a"}}'
    async with asyncio.timeout(10), session.post(MAPS, data=body, expect100=True) as response:
        assert response.status == 201


async def test_warnings_are_sent_as_response_headers(session):
    body = msgspec.json.encode({"metadata": {"name": "a"}, "datum": 1, "other": 2})
    async with session.post(MAPS, data=body) as response:
        assert response.headers.getall("Warning") == [
            '299 - "unknown field \\"datum\\""',
            '299 - "unknown field \\"other\\""',
        ]


async def test_edgekube_specific_http_routes_are_served_with_and_without_credentials(
    cluster, session, monkeypatch
):
    async with session.post("/edgekube/v1/echo", data=b"hi") as response:
        assert (response.status, await response.read()) == (201, b"hi|admin")
    async with session.post("/edgekube/v1/echo", data=b"hi", headers={"Authorization": ""}) as response:
        assert await response.read() == b"hi|system:anonymous"
    # Nodes must be able to join even if anonymous requests are disabled.
    monkeypatch.setattr(cluster.server.services.authentication, "_anonymous", False)
    async with session.post("/edgekube/v1/echo", data=b"hi", headers={"Authorization": ""}) as response:
        assert await response.read() == b"hi|system:anonymous"
    async with session.get("/version", headers={"Authorization": ""}) as response:
        assert response.status == 401


TOKEN = "base64url.bearer.authorization.k8s.io." + base64.urlsafe_b64encode(b"admin-token").decode().rstrip(
    "="
)


@pytest.mark.parametrize("protocols", [(), (TOKEN, "base64.binary.k8s.io")])
async def test_watch_over_websocket_sends_one_text_message_per_event(cluster, session, protocols):
    """Browsers cannot send an Authorization header, so they pass the token as a subprotocol."""
    headers = {"Authorization": ""} if protocols else {}
    path = f"{MAPS}?watch=1&resourceVersion=0&timeoutSeconds=20"
    async with asyncio.timeout(20), session.ws_connect(path, protocols=protocols, headers=headers) as socket:
        assert socket.protocol == (protocols[1] if len(protocols) > 1 else None)
        await asyncio.gather(
            *(
                session.post(MAPS, data=msgspec.json.encode({"metadata": {"name": f"m{number}"}}))
                for number in range(3)
            )
        )
        names = []
        for _ in range(3):
            message = await socket.receive()
            assert message.type is aiohttp.WSMsgType.TEXT
            event = msgspec.json.decode(message.data)
            assert event["type"] == "ADDED"
            names.append(event["object"]["metadata"]["name"])
        assert sorted(names) == ["m0", "m1", "m2"]
        assert cluster.server.metrics.watchers == 1
        await socket.ping()
    async with asyncio.timeout(10):
        while cluster.server.metrics.watchers:
            await asyncio.sleep(0.01)


async def test_protobuf_watch_over_websocket_sends_binary_events_and_closes_at_timeout(session):
    path = f"{MAPS}?watch=1&resourceVersion=0&timeoutSeconds=1"
    await session.post(MAPS, data=b'{"metadata": {"name": "m"}}')
    headers = {"Accept": "application/vnd.kubernetes.protobuf"}
    async with asyncio.timeout(20), session.ws_connect(path, headers=headers) as socket:
        message = await socket.receive()
        assert message.type is aiohttp.WSMsgType.BINARY
        fields = {number: value for number, _, value in records(memoryview(message.data))}
        assert bytes(fields[1]) == b"ADDED"
        assert (await socket.receive()).type is aiohttp.WSMsgType.CLOSE


async def test_invalid_watch_is_rejected_before_the_websocket_upgrade(session):
    for path, code in ((f"{MAPS}?watch=1&resourceVersion=x", 400), ("/api/v1/nothing?watch=1", 404)):
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await session.ws_connect(path)
        assert refused.value.status == code


HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}


@pytest.mark.parametrize(
    ("name", "value", "code"),
    [
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==", 101),
        ("Sec-WebSocket-Key", "\xc3\xa9", 400),
        ("Sec-WebSocket-Key", "\xff", 400),
        ("Sec-WebSocket-Version", "\xff", 400),
        ("Sec-WebSocket-Protocol", f"{TOKEN}, binary.k8s.io", 101),
        ("Sec-WebSocket-Protocol", TOKEN, 400),
    ],
)
async def test_malformed_websocket_handshake_is_rejected_and_not_logged(cluster, caplog, name, value, code):
    tls = ssl.create_default_context(cadata=cluster.ca.certificate.decode())
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.url.rpartition(":")[2], ssl=tls)
    headers = {"Host": "a", "Authorization": "Bearer admin-token", **HANDSHAKE, name: value}
    lines = [f"GET {MAPS}?watch=1 HTTP/1.1", *map(": ".join, headers.items()), "", ""]
    writer.write("\r\n".join(lines).encode("latin-1"))
    status = int((await reader.readline()).split()[1])
    writer.transport.abort()
    assert (status, caplog.messages) == (code, [])


@pytest.mark.parametrize(("name", "query"), [("timeoutSeconds", "watch=1&"), ("limit", "")])
async def test_list_option_must_be_a_64_bit_integer(session, name, query):
    for number in (2**63 - 1, -1):
        async with session.get(f"{MAPS}?{query}{name}={number}") as response:
            assert response.status == 200
    for number in (2**63, 10**400, -(10**400)):
        async with session.get(f"{MAPS}?{query}{name}={number}") as response:
            assert response.status == 400
            assert f"{name} must be a 64-bit integer" in (await response.json())["message"]


async def test_watch_is_released_when_the_client_disconnects(cluster, session):
    response = await session.get("/api/v1/namespaces?watch=1")
    assert await response.content.readline()
    assert cluster.server.metrics.watchers == 1
    response.close()
    async with asyncio.timeout(10):
        while cluster.server.metrics.watchers:
            await asyncio.sleep(0.01)


async def test_pod_log_and_exec_requests_are_validated_before_streaming(cluster, session):
    pods = "/api/v1/namespaces/default/pods"
    async with session.get(f"{pods}/none/log") as response:
        assert response.status == 404
    account = {"metadata": {"name": "default"}}
    async with session.post("/api/v1/namespaces/default/serviceaccounts", json=account) as response:
        assert response.status == 201
    body = {"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "x"}]}}
    async with session.post(pods, json=body) as response:
        assert response.status == 201
    async with session.get(f"{pods}/p/log") as response:
        assert (response.status, await response.read()) == (204, b"")
    async with session.get(f"{pods}/p/exec") as response:
        assert (response.status, (await response.json())["message"]) == (
            400,
            "pod p does not have a host assigned",
        )
    async with session.get(f"{pods}/p/log", headers={"Authorization": "Bearer joe-token"}) as response:
        assert response.status == 403


async def test_watch_is_closed_when_the_client_stops_reading(cluster, session):
    host, _, port = cluster.url.removeprefix("https://").partition(":")
    tls = ssl.create_default_context(cadata=cluster.ca.certificate.decode())
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls, limit=1024)
    request = f"GET {MAPS}?watch=1 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer admin-token\r\n\r\n"
    writer.write(request.encode())
    async with asyncio.timeout(20):
        while not cluster.server.metrics.watchers:
            await asyncio.sleep(0.01)
        for number in range(100):
            body = {"metadata": {"name": f"m{number}"}, "data": {"x": "y" * 500_000}}
            async with session.post(MAPS, data=io.BytesIO(msgspec.json.encode(body))) as response:
                assert response.status == 201
            if not cluster.server.metrics.watchers:
                break
        assert not cluster.server.metrics.watchers
        # The watch was accepted, and the connection ends after the data that was already sent.
        assert (await reader.readline()).startswith(b"HTTP/1.1 200")
        with contextlib.suppress(ConnectionResetError):
            while await reader.read(1 << 16):
                pass
    writer.transport.abort()

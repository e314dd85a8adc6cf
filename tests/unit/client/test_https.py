"""Tests the HTTPS transport against the real API server, over TLS with client certificates."""

import asyncio
import socket
import ssl
import tempfile
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from edgekube.api.errors import (
    Conflict,
    Expired,
    Forbidden,
    InternalError,
    NotFound,
    ServiceUnavailable,
    TooManyRequests,
    Unauthorized,
)
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client import kubeconfig
from edgekube.client.base import Unreachable
from edgekube.client.errors import KubeconfigError, error_of
from edgekube.client.https import HttpsTransport
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.typed import Client
from edgekube.lib import pki

NOW = datetime.now(UTC)


@pytest.fixture(scope="session")
def authority():
    return pki.new_authority("test", NOW)


@pytest.fixture(scope="session")
def admin(authority):
    return pki.issue(authority, pki.Subject(name="admin", organizations=("system:masters",)), NOW)


@pytest.fixture
async def access(api_server, authority, admin, tmp_path):
    serving = pki.issue(authority, pki.Subject(name="server", hosts=("edgekube.test",)), NOW)
    serving.save(tmp_path / "crt", tmp_path / "key")
    (tmp_path / "ca").write_bytes(authority.certificate)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(tmp_path / "ca"))
    context.verify_mode = ssl.CERT_OPTIONAL
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    sock = socket.create_server(("127.0.0.1", 0))
    task = asyncio.create_task(api_server.serve([sock], context))
    yield ClientConfig(
        server=f"https://127.0.0.1:{sock.getsockname()[1]}",
        authority=authority.certificate,
        server_name="edgekube.test",
        certificate=admin.certificate,
        key=admin.key,
    )
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
async def client(access):
    async with HttpsTransport(access) as transport:
        yield Client(transport)


def config_map(name, **data):
    return core_v1.ConfigMap(metadata=meta_v1.ObjectMeta(name=name, namespace="default"), data=data)


async def test_https_client_creates_reads_patches_and_deletes_objects(client):
    created = await client.create(core.CONFIG_MAPS, config_map("a", x="ä"))
    assert (await client.get(core.CONFIG_MAPS, Key("default", "a"))).data == {"x": "ä"}
    await client.patch(core.CONFIG_MAPS, Key("default", "a"), {"data": {"y": "1"}})
    with pytest.raises(Conflict):
        await client.update(core.CONFIG_MAPS, created)
    assert [
        found.metadata.name for found in (await client.list(core.CONFIG_MAPS, namespace="default")).items
    ] == ["a"]
    with pytest.raises(Conflict):
        await client.delete(core.CONFIG_MAPS, Key("default", "a"), uid="another")
    await client.delete(core.CONFIG_MAPS, Key("default", "a"))
    with pytest.raises(NotFound) as caught:
        await client.get(core.CONFIG_MAPS, Key("default", "a"))
    assert (caught.value.kind, caught.value.name) == ("configmaps", "a")


async def test_https_client_deletes_a_collection_by_field_selector(client):
    for name in "abc":
        await client.create(core.CONFIG_MAPS, config_map(name))
    await client.delete_collection(core.CONFIG_MAPS, namespace="default", fields="metadata.name!=b")
    assert [
        found.metadata.name for found in (await client.list(core.CONFIG_MAPS, namespace="default")).items
    ] == ["b"]


async def test_https_watch_delivers_very_large_events(client):
    since = (await client.list(core.CONFIG_MAPS)).resource_version
    seen = []

    async def follow():
        async for event in client.watch(core.CONFIG_MAPS, since=since):
            if event.object is not None:
                seen.append((event.type, len(event.object.data.get("x", ""))))
            if len(seen) == 3:
                return

    task = asyncio.create_task(follow())
    await client.create(core.CONFIG_MAPS, config_map("a", x="x" * 700_000))
    await client.patch(core.CONFIG_MAPS, Key("default", "a"), {"data": {"x": "ü"}})
    await client.delete(core.CONFIG_MAPS, Key("default", "a"))
    await asyncio.wait_for(task, 20)
    assert seen == [("ADDED", 700_000), ("MODIFIED", 1), ("DELETED", 1)]


async def test_https_request_without_credentials_is_rejected(access):
    async with HttpsTransport(access._replace(certificate=b"", key=b"")) as transport:
        with pytest.raises((Unauthorized, Forbidden)):
            await Client(transport).list(core.SECRETS)


@pytest.mark.parametrize("platform", ["darwin", "win32"])
async def test_client_certificate_works_outside_linux_and_leaves_no_file(
    access, tmp_path, monkeypatch, platform
):
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setattr(kubeconfig, "sys", SimpleNamespace(platform=platform))
    monkeypatch.delattr(kubeconfig, "memfd_create")
    async with HttpsTransport(access) as transport:
        assert await Client(transport).get(core.NAMESPACES, Key("", "default"))
    assert list(folder.iterdir()) == []


async def test_https_client_rejects_server_certificate_from_another_ca(access):
    other = pki.new_authority("other", NOW).certificate
    async with HttpsTransport(access._replace(authority=other)) as transport:
        with pytest.raises(Unreachable, match="certificate"):
            await Client(transport).list(core.NODES)


async def test_https_client_raises_unreachable_error_for_a_closed_port():
    with socket.create_server(("127.0.0.1", 0)) as sock:
        port = sock.getsockname()[1]
    async with HttpsTransport(ClientConfig(server=f"http://127.0.0.1:{port}")) as transport:
        with pytest.raises(Unreachable):
            await Client(transport).list(core.NODES)
        with pytest.raises(Unreachable):
            async for _ in Client(transport).watch(core.NODES):
                pass


@asynccontextmanager
async def client_with_canned_response(*parts):
    """Yield a client whose server sends `parts` for every request and then closes the connection."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        for part in parts:
            writer.write(part)
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        async with HttpsTransport(
            ClientConfig(server=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        ) as transport:
            yield Client(transport)
    finally:
        server.close()
        await server.wait_closed()


HEAD = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def chunk(data):
    return f"{len(data):x}\r\n".encode() + data + b"\r\n"


async def watch_event_types(client):
    return [event.type async for event in client.watch(core.NODES)]


async def test_https_watch_ends_without_error_after_the_final_chunk():
    event = b'{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"1"}}}\n'
    async with client_with_canned_response(
        HEAD, chunk(event[:20]), chunk(event[20:]), b"0\r\n\r\n"
    ) as client:
        assert await watch_event_types(client) == ["ADDED"]


async def test_https_client_raises_unreachable_error_for_a_truncated_watch():
    async with client_with_canned_response(HEAD, chunk(b'{"type":"ADD')) as client:
        with pytest.raises(Unreachable):
            await watch_event_types(client)


async def test_error_event_in_a_watch_is_raised_as_an_api_error():
    error = b'{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired","message":"too old"}}\n'
    async with client_with_canned_response(HEAD, chunk(error), b"0\r\n\r\n") as client:
        with pytest.raises(Expired, match="too old"):
            await watch_event_types(client)


async def test_https_client_raises_unreachable_error_for_a_non_json_response():
    async with client_with_canned_response(HEAD, chunk(b"<html>\n"), b"0\r\n\r\n") as client:
        with pytest.raises(Unreachable):
            await watch_event_types(client)
    async with client_with_canned_response(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>") as client:
        with pytest.raises(Unreachable):
            await client.list(core.NODES)


@pytest.mark.parametrize(
    ("code", "body", "expected"),
    [
        (503, b"upstream", ServiceUnavailable),
        (429, b"", TooManyRequests),
        (401, b"{}", Unauthorized),
        (502, b"<html>", InternalError),
        (409, b'{"kind":"Status","reason":"AlreadyExists"}', Conflict),
    ],
)
def test_error_type_follows_http_status_code_when_body_has_no_status(code, body, expected):
    error = error_of(code, body)
    assert isinstance(error, expected) or error.reason == "AlreadyExists"


def test_malformed_ca_certificate_in_the_api_client_configuration_raises_kubeconfig_error():
    with pytest.raises(KubeconfigError):
        ClientConfig(server="https://x", authority=b"no pem").ssl_context()


async def test_https_client_error_explains_a_timeout_that_has_no_message(monkeypatch):
    def time_out(*_args, **_kwargs):
        raise TimeoutError

    async with HttpsTransport(ClientConfig(server="http://127.0.0.1:1")) as transport:
        monkeypatch.setattr("aiohttp.ClientSession._request", time_out)
        with pytest.raises(Unreachable, match=r":1: no response$"):
            await Client(transport).get(core.PODS, Key("default", "web"))


@pytest.mark.parametrize("error", [Unreachable, Unauthorized])
async def test_transport_uses_a_replaced_kubeconfig_after_its_credentials_were_refused(access, error):
    retired = pki.issue(pki.new_authority("retired", NOW), pki.Subject(name="admin"), NOW)
    old = access._replace(certificate=retired.certificate, key=retired.key)
    stored = old if error is Unreachable else access._replace(certificate=b"", token="retired")
    async with HttpsTransport(stored, reload=lambda: stored) as transport:
        with pytest.raises(error):
            await Client(transport).list(core.NAMESPACES)
        stored = access
        with pytest.raises(error):
            await Client(transport).list(core.NAMESPACES)
        await Client(transport).list(core.NAMESPACES)

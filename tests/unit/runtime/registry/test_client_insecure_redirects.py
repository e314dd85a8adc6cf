"""A registry with TLS that refers to a host without: whoever is on the LAN can be that host."""

import asyncio
import ssl
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from edgekube.lib import pki
from edgekube.lib.net.http1 import ServerConnection
from edgekube.runtime.base import RegistryCredentials
from edgekube.runtime.registry.blobs import BlobCache
from edgekube.runtime.registry.client import RegistryClient, RegistryConnectionError, RegistryRefusal
from edgekube.runtime.registry.configuration import RegistryEndpoint

pytestmark = pytest.mark.attack("LAN host", "answers in a registry's or broker's place")


@pytest.fixture
async def hosts(tmp_path):
    """The registry, a host with TLS and one without; each gives its `answer`, and notes the logins it has `heard`."""
    authority = pki.new_authority("ca", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    authority.save(tmp_path / "ca", tmp_path / "ca.key")
    pki.issue(authority, pki.Subject(name="x", hosts=("127.0.0.1",)), datetime.now(UTC)).save(*files)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*files)

    async def start(context):
        async def serve(reader, writer):
            connection = ServerConnection(reader, writer)
            host.heard.append((await connection.read_request()).headers.get("authorization"))
            await connection.respond(*host.answer)
            writer.transport.abort()

        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
        host = SimpleNamespace(
            server=server, name=f"127.0.0.1:{server.sockets[0].getsockname()[1]}", heard=[], answer=(200, {})
        )
        return host

    async def ask(path):
        endpoint = RegistryEndpoint(registry.name, "a", ca_file=str(tmp_path / "ca"))
        async with RegistryClient(endpoint, RegistryCredentials("ann", "secret")).ask(path, {}) as reply:
            return reply.status

    registry = await start(tls)
    storage = await start(tls)
    plain = await start(None)
    with closing(registry.server), closing(storage.server), closing(plain.server):
        yield SimpleNamespace(registry=registry, storage=storage, plain=plain, ask=ask)


async def test_only_layers_come_without_tls(hosts):
    url = f"http://{hosts.plain.name}/"
    for hosts.registry.answer in (
        (401, {"WWW-Authenticate": f'Bearer realm="{url}"'}),
        (307, {"Location": url}),
    ):
        with pytest.raises(RegistryConnectionError, match="without TLS"):
            await hosts.ask("manifests/1")
    assert await hosts.ask("blobs/sha256:1") == 200
    assert hosts.plain.heard == [None]


async def test_a_host_of_layers_cannot_ask_for_the_password(hosts):
    url = f"https://{hosts.storage.name}/"
    hosts.registry.answer = (307, {"Location": url})
    hosts.storage.answer = (401, {"WWW-Authenticate": f'Bearer realm="{url}"'})
    with pytest.raises(RegistryRefusal):
        await hosts.ask("blobs/sha256:1")
    assert hosts.storage.heard == [None, None]


async def test_a_layer_ends_at_the_manifests_size(hosts, tmp_path):
    hosts.plain.answer = (200, {}, bytes(1000))
    digest = "sha256:" + "0" * 64
    mirror = RegistryClient(
        RegistryEndpoint(hosts.plain.name, "a", url=f"http://{hosts.plain.name}/v2"), None
    )
    blobs = BlobCache(tmp_path / "blobs", [mirror], owner="o")
    blobs.add_manifest("a", b'{"layers":[{"digest":"%b","size":10}]}' % digest.encode())
    with pytest.raises(RegistryConnectionError, match="more than the manifest"):
        await anext(blobs.read(digest))
    assert not list((tmp_path / "blobs").iterdir())

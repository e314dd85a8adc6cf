"""Test a TLS registry that redirects to a plain HTTP host, which anyone on the LAN can impersonate."""

import asyncio
import ssl
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from edgekube.host.runtime.base import RegistryCredentials
from edgekube.host.runtime.registry.blobs import BlobCache
from edgekube.host.runtime.registry.client import RegistryClient, RegistryConnectionError, RegistryRefusal
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.lib import pki
from edgekube.lib.net.http1 import ServerConnection

pytestmark = pytest.mark.attack("LAN host", "impersonates an image registry or an MQTT broker")


@pytest.fixture
async def hosts(tmp_path):
    """Yield a registry, a TLS host and a plain HTTP host.

    Each one sends its `response` and records the Authorization headers that it receives in `authorizations`.
    """
    authority = pki.new_authority("ca", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    authority.save(tmp_path / "ca", tmp_path / "ca.key")
    pki.issue(authority, pki.Subject(name="x", hosts=("127.0.0.1",)), datetime.now(UTC)).save(*files)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*files)

    async def start(context):
        async def serve(reader, writer):
            connection = ServerConnection(reader, writer)
            host.authorizations.append((await connection.read_request()).headers.get("authorization"))
            await connection.respond(*host.response)
            writer.transport.abort()

        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
        host = SimpleNamespace(
            server=server,
            name=f"127.0.0.1:{server.sockets[0].getsockname()[1]}",
            authorizations=[],
            response=(200, {}),
        )
        return host

    async def request(path):
        endpoint = RegistryEndpoint(registry.name, "a", ca_file=str(tmp_path / "ca"), is_listed=True)
        async with RegistryClient(endpoint, RegistryCredentials("ann", "secret")).request(path, {}) as reply:
            return reply.status

    registry = await start(tls)
    storage = await start(tls)
    plain = await start(None)
    with closing(registry.server), closing(storage.server), closing(plain.server):
        yield SimpleNamespace(registry=registry, storage=storage, plain=plain, request=request)


async def test_registry_redirect_to_plain_http_is_allowed_only_for_layers(hosts):
    url = f"http://{hosts.plain.name}/"
    for hosts.registry.response in (
        (401, {"WWW-Authenticate": f'Bearer realm="{url}"'}),
        (307, {"Location": url}),
    ):
        with pytest.raises(RegistryConnectionError, match="without TLS"):
            await hosts.request("manifests/1")
    assert await hosts.request("blobs/sha256:1") == 200
    assert hosts.plain.authorizations == [None]


async def test_registry_credentials_are_not_sent_to_blob_storage_host(hosts):
    url = f"https://{hosts.storage.name}/"
    hosts.registry.response = (307, {"Location": url})
    hosts.storage.response = (401, {"WWW-Authenticate": f'Bearer realm="{url}"'})
    with pytest.raises(RegistryRefusal):
        await hosts.request("blobs/sha256:1")
    assert hosts.storage.authorizations == [None, None]


async def test_image_layer_larger_than_the_size_in_its_manifest_is_rejected(hosts, tmp_path):
    hosts.plain.response = (200, {}, bytes(1000))
    digest = "sha256:" + "0" * 64
    mirror = RegistryClient(
        RegistryEndpoint(hosts.plain.name, "a", url=f"http://{hosts.plain.name}/v2"), None
    )
    blobs = BlobCache(tmp_path / "blobs", [mirror], owner="o")
    blobs.add_manifest("a", b'{"layers":[{"digest":"%b","size":10}]}' % digest.encode())
    with pytest.raises(RegistryConnectionError, match="more than the manifest"):
        await anext(blobs.read(digest))
    assert not list((tmp_path / "blobs").iterdir())

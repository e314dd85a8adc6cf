"""Test registry requests through an HTTP proxy. The expected values follow Go's httpproxy package."""

import asyncio
import ssl
from datetime import UTC, datetime

import pytest

from edgekube.host.runtime.registry.client import RegistryClient, RegistryConnectionError
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.http_proxy import ProxySettings
from edgekube.lib import pki


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("", "localhost", "cache.lan"),
        ("other, Cache.lan", "a.cache.lan", "mycache.lan"),
        (".cache.lan", "a.cache.lan", "cache.lan"),
        ("*.cache.lan", "a.cache.lan", "cache.lan"),
        ("a.lan:5000,b.lan:443", "a.lan", "b.lan"),
        ("192.168.0.0/16", "192.168.1.5", "192.169.1.5"),
        ("[fd00::1]:5000", "fd00::1", "fd00::2"),
    ],
)
def test_no_proxy_exempts_hosts(no_proxy, direct, proxied):
    settings = ProxySettings.from_environment({"https_proxy": "proxy.lan:3128", "NO_PROXY": no_proxy})
    assert settings.proxy_for(direct, 5000, secure=True) is None
    assert settings.proxy_for(proxied, 5000, secure=True).port == 3128
    assert settings.proxy_for(proxied, 5000, secure=False) is None


def test_socks_proxy_is_rejected():
    with pytest.raises(ValueError, match="http://"):
        ProxySettings.from_environment({"HTTPS_PROXY": "socks5://proxy.lan"})


async def test_requests_pass_through_the_proxy_and_only_the_proxy_receives_its_password(tmp_path):
    authority = pki.new_authority("ca", datetime.now(UTC))
    authority.save(tmp_path / "ca", tmp_path / "ca.key")
    files = (tmp_path / "crt", tmp_path / "key")
    pki.issue(authority, pki.Subject(name="x", hosts=("a.invalid",)), datetime.now(UTC)).save(*files)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*files)
    requests = []

    async def serve(reader, writer):
        """Act as the proxy, and also as the registry at the end of a tunnel."""
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        requests.append((head.partition(" HTTP/")[0], "Basic YW5uOmFAYg==" in head))
        if head.startswith("CONNECT a.invalid"):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await writer.start_tls(tls)
            await serve(reader, writer)
            return
        status = b"403 No" if head.startswith("CONNECT") else b"200 OK"
        writer.write(b"HTTP/1.1 %b\r\nContent-Length: 2\r\n\r\nok" % status)
        writer.transport.abort()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://ann:a%40b@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        proxies = ProxySettings.from_environment({"HTTPS_PROXY": url, "HTTP_PROXY": url})

        async def fetch(host, **settings):
            client = RegistryClient(RegistryEndpoint(host, "app", **settings), None, proxies=proxies)
            async with client.request("manifests/1", {}) as reply:
                return await reply.read(10)

        assert await fetch("a.invalid", ca_file=str(tmp_path / "ca")) == b"ok"
        assert await fetch("b.invalid", url="http://b.invalid/v2", namespace="docker.io") == b"ok"
        with pytest.raises(RegistryConnectionError, match=r"proxy .* HTTP 403"):
            await fetch("c.invalid", ca_file=str(tmp_path / "ca"))
    assert requests == [
        ("CONNECT a.invalid:443", True),
        ("GET /v2/app/manifests/1", False),
        ("GET http://b.invalid/v2/app/manifests/1?ns=docker.io", True),
        ("CONNECT c.invalid:443", True),
    ]

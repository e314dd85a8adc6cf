"""Test the registry client against a fake that behaves like Docker Hub.

The token comes from one server. The blob comes from another, which must not receive the token.
"""

import asyncio
import ssl
from datetime import UTC, datetime
from urllib.parse import parse_qs, urlsplit

import pytest

from edgekube.host.runtime.base import RegistryCredentials
from edgekube.host.runtime.registry.client import (
    RegistryClient,
    RegistryConnectionError,
    RegistryRefusal,
    basic_authorization,
    bearer_authorization,
    error_message,
    failure_of_all,
)
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.pull_through import PullThroughRegistry
from edgekube.host.runtime.registry.rate_limits import RateLimits
from edgekube.lib import pki
from edgekube.lib.net.http1 import ServerConnection
from edgekube.lib.oci.reference import parse_reference

CREDENTIALS = RegistryCredentials("ann", "secret")
BLOB = bytes(range(256)) * 1000


class FakeDockerHub:
    """Two plain HTTP servers, one for the registry and its token service and one for blob storage."""

    def __init__(self):
        self.requests: list[tuple[str, str, str | None]] = []
        self.cut = len(BLOB)
        self.failures = []

    async def __aenter__(self):
        self._servers = [await asyncio.start_server(self._serve, "127.0.0.1", 0) for _ in range(2)]
        self.registry, self.storage = (f"127.0.0.1:{s.sockets[0].getsockname()[1]}" for s in self._servers)
        return self

    async def __aexit__(self, *_):
        for server in self._servers:
            server.close()

    async def _serve(self, reader, writer):
        first = await reader.readexactly(1)
        if first == b"\x16":  # The client tries TLS first.
            writer.write(b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTPS request to an HTTP server.\n")
            writer.close()
            return
        head = (first + await reader.readuntil(b"\r\n\r\n")).decode()
        line, *fields = head.rstrip().split("\r\n")
        headers = dict(
            field.lower().split(": ", 1)
            if "uthorization" not in field
            else ("authorization", field.split(": ", 1)[1])
            for field in fields
        )
        target = line.split()[1]
        self.requests.append((headers["host"], target, headers.get("authorization")))
        writer.write(self._response(headers, target))
        writer.close()

    def _response(self, headers, target):
        if headers["host"] == self.storage and self.failures:
            return self.failures.pop()
        if headers["host"] == self.storage:
            return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(BLOB) + BLOB[: self.cut]
        if target.startswith("/token"):
            return b'HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"token":"t"}'
        if headers.get("authorization") != "Bearer t":
            challenge = (
                f'Bearer realm="http://{self.registry}/token",service="hub",scope="repository:a/b:pull"'
            )
            return f"HTTP/1.1 401 No\r\nWWW-Authenticate: {challenge}\r\nContent-Length: 0\r\n\r\n".encode()
        return (
            f"HTTP/1.1 307 There\r\nLocation: http://{self.storage}/x?y=1\r\nContent-Length: 0\r\n\r\n"
        ).encode()


async def test_registry_token_is_not_sent_to_redirect_target():
    async with FakeDockerHub() as hub:
        upstream = RegistryClient(
            RegistryEndpoint(hub.registry, "a/b", insecure=True, is_listed=True), CREDENTIALS
        )
        async with upstream.request("blobs/sha256:1", {}) as reply:
            assert b"".join([piece async for piece in reply.chunks()]) == BLOB
        (_, _, first), (_, token, token_auth), (_, _, second), (host, target, third) = hub.requests
        assert (first, token_auth, second, third) == (
            None,
            basic_authorization(CREDENTIALS),
            "Bearer t",
            None,
        )
        assert parse_qs(urlsplit(token).query) == {"service": ["hub"], "scope": ["repository:a/b:pull"]}
        assert (host, target) == (hub.storage, "/x?y=1")


async def test_registry_client_raises_distinct_errors_for_a_truncated_response_and_a_plain_http_server():
    async with FakeDockerHub() as hub:
        hub.cut = 1000
        upstream = RegistryClient(RegistryEndpoint(hub.registry, "a/b", insecure=True, is_listed=True), None)
        with pytest.raises(RegistryConnectionError, match="without sending complete"):
            async with upstream.request("blobs/sha256:1", {}) as reply:
                [piece async for piece in reply.chunks()]
        # The server uses plain HTTP, but the endpoint is not marked as insecure.
        with pytest.raises(RegistryRefusal):
            async with RegistryClient(RegistryEndpoint(hub.registry, "a/b"), None).request(
                "blobs/sha256:1", {}
            ):
                pass


async def test_image_manifest_request_is_retried_after_a_lost_response_or_http_503(tmp_path):
    async with FakeDockerHub() as hub:
        upstream = RegistryClient(RegistryEndpoint(hub.registry, "a/b", insecure=True, is_listed=True), None)
        hub.failures = [b"", b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n"]
        reference = parse_reference(f"{hub.registry}/a/b:1")
        async with PullThroughRegistry(reference, [upstream], tmp_path, owner="o") as relay:
            assert await relay.fetch("manifests/1") == BLOB
        assert not relay.connection_error


async def test_unresponsive_registry_is_not_retried_after_the_time_limit_for_fetching_a_manifest(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("edgekube.host.runtime.registry.client.CONNECT_TIMEOUT_SECONDS", 1.0)
    monkeypatch.setattr("edgekube.host.runtime.registry.pull_through.MANIFEST_DEADLINE_SECONDS", 0.1)
    # Loading the system's CA certificates may take longer than these timeouts.
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")
    requests = []
    closed = asyncio.Event()

    async def silent(reader, writer):
        requests.append(await reader.read(1))
        await reader.read()
        writer.close()
        closed.set()

    async with await asyncio.start_server(silent, "127.0.0.1", 0) as server:
        host = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        upstream = RegistryClient(RegistryEndpoint(host, "a/b"), None)
        async with PullThroughRegistry(
            parse_reference(f"{host}/a/b:1"), [upstream], tmp_path, owner="o"
        ) as relay:
            with pytest.raises(RegistryConnectionError, match="no response"):
                await relay.fetch("manifests/1")
        await closed.wait()
        assert len(requests) == 1


@pytest.mark.parametrize("body", [b"{}", b'{"token": null}', b'{"token": 5}', b'{"token": "a\\r\\nHost: b"}'])
def test_token_response_without_a_usable_token_is_refused(body):
    with pytest.raises(RegistryRefusal, match="no valid token"):
        bearer_authorization(body)
    assert bearer_authorization(b'{"token": "", "access_token": "a.b-c="}') == "Bearer a.b-c="


async def test_retry_after_pauses_later_pulls_with_the_same_credentials():
    body = b'{"errors":[{"code":"TOOMANYREQUESTS","message":"You have reached your pull rate limit."}]}'
    limits = RateLimits()
    async with FakeDockerHub() as hub:

        async def request(credentials, method="GET"):
            endpoint = RegistryEndpoint(hub.registry, "a/b", url=f"http://{hub.registry}/v2", is_listed=True)
            client = RegistryClient(endpoint, credentials, rate_limits=limits)
            async with client.request("manifests/1", {}, method=method) as reply:
                return reply.status

        hub.failures = [b"HTTP/1.1 429 No\r\nRetry-After: 600\r\n\r\n" + body]
        for _ in range(2):
            hub.requests.clear()
            with pytest.raises(RegistryConnectionError, match=r"429: You have reached .* 600 s"):
                await request(None)
        assert not hub.requests
        assert await request(CREDENTIALS) == await request(None, "HEAD") == 200


def test_only_a_registrys_error_format_is_shown_to_the_pod():
    assert error_message(b'{"errors":[{"code":"DENIED","message":"no\\naccess"}]}', 403) == "no access"
    assert error_message(b"Too Many Requests", 429) == "Too Many Requests"
    assert error_message(b"the router's private page", 403) == ""


async def test_identity_token_is_exchanged_for_an_access_token():
    forms = []

    async def serve(reader, writer):
        connection = ServerConnection(reader, writer)
        request = await connection.read_request()
        if request.method == "POST":
            forms.append(parse_qs((await connection.read_body(1000)).decode()))
            await connection.respond(200, {}, b'{"access_token":"t"}')
        else:
            status = 200 if request.headers.get("authorization") == "Bearer t" else 401
            await connection.respond(status, {"WWW-Authenticate": f'Bearer realm="{url}/token",service="s"'})
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        client = RegistryClient(RegistryEndpoint("a.io", "b", url=f"{url}/v2"), RegistryCredentials("", "r"))
        async with client.request("manifests/1", {}) as reply:
            assert reply.status == 200
    (form,) = forms
    assert (form["grant_type"], form["refresh_token"], form["service"]) == (["refresh_token"], ["r"], ["s"])


async def test_mirror_without_head_support_leads_to_a_full_pull_although_the_registry_is_unreachable(
    tmp_path,
):
    async with FakeDockerHub() as hub:
        upstreams = [
            RegistryClient(RegistryEndpoint(host, "a/b", url=f"http://{host}/v2", is_listed=True), None)
            for host in (hub.registry, "127.0.0.1:1")
        ]
        relay = PullThroughRegistry(parse_reference("a/b:1"), upstreams, tmp_path, owner="o")
        hub.failures = [b"HTTP/1.1 200 OK\r\nDocker-Content-Digest: sha256:1\r\n\r\n"]
        assert await relay.current_digest() == "sha256:1"
        hub.failures = [b"HTTP/1.1 405 No\r\n\r\n"]
        assert await relay.current_digest() == ""


def test_unreachable_registry_does_not_hide_the_refusal_of_a_mirror():
    errors = [RegistryRefusal("a", 404), RegistryRefusal("b", 401), RegistryConnectionError("c")]
    failure = failure_of_all(errors)
    assert (str(failure), failure.problem_reason) == ("b; a; c", "ImageAccessDenied")
    assert isinstance(failure, RegistryConnectionError)
    assert isinstance(failure_of_all(errors[:2]), RegistryRefusal)


async def test_ca_certificate_applies_as_soon_as_it_is_installed_or_removed(tmp_path, monkeypatch):
    authority = pki.new_authority("ca", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    pki.issue(authority, pki.Subject(name="x", hosts=("127.0.0.1",)), datetime.now(UTC)).save(*files)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*files)
    bundle = tmp_path / "ca-certificates.crt"
    monkeypatch.setenv("SSL_CERT_FILE", str(bundle))

    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.transport.abort()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        endpoint = RegistryEndpoint(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "app", is_listed=True)

        async def fetch():
            async with RegistryClient(endpoint, None).request("manifests/1", {}) as reply:
                return await reply.read(10)

        for _ in range(2):
            with pytest.raises((RegistryConnectionError, RegistryRefusal), match="certificate"):
                await fetch()
            bundle.write_bytes(authority.certificate)
            assert await fetch() == b"ok"
            bundle.unlink()

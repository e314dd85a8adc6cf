"""An HTTP client for image registries that handles tokens, redirects and TLS.

See https://distribution.github.io/distribution/spec/api/.
"""

import asyncio
import base64
import math
import re
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urljoin, urlsplit

import msgspec

from edgekube.host.runtime.base import RegistryCredentials
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.destinations import (
    ClusterAddresses,
    Destination,
    Zone,
    plan_refusal,
    zone_of,
)
from edgekube.host.runtime.registry.http_proxy import HttpProxy, ProxySettings
from edgekube.host.runtime.registry.rate_limits import RateLimits, retry_after_seconds
from edgekube.lib.aio import abort
from edgekube.lib.errors import EdgekubeError, combine_attempts
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.hosts import is_loopback, url_host
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.lib.net.tls import verifying_context
from edgekube.lib.oci.reference import DOCKER_HUB, HUB_HOST, is_local_registry
from edgekube.lib.tasks import time_limit

CERTIFICATE_DIRS = (Path("/etc/containers/certs.d"), Path("/etc/docker/certs.d"))
REDIRECT_STATUSES = frozenset((301, 302, 303, 307, 308))
STATUS_CAUSES = {401: "ImageAccessDenied", 403: "ImageAccessDenied", 404: "ImageNotFound"}
MAX_REDIRECTS = 10
MAX_ADDRESSES = 32
CONNECT_TIMEOUT_SECONDS = 15.0
"""The timeout for connecting, including the TLS handshake.

Pulls from other registries wait during this time.
"""
STALL_TIMEOUT_SECONDS = 60.0
"""A connection is considered broken after this long without data."""
MAX_TOKEN_BYTES = 1 << 20
MAX_ERROR_BYTES = 1 << 14
MAX_MESSAGE_LENGTH = 400
ERROR_TIMEOUT_SECONDS = 5.0
"""The time to wait for the body of an error response."""
MAX_WAIT_SECONDS = 10.0
"""The longest Retry-After pause that a request waits for.

During a longer pause, requests fail at once, so that they do not delay other pulls.
"""


class RegistryConnectionError(EdgekubeError):
    """The connection to the registry failed. The caller should retry and resume the download."""

    problem_reason = "RegistryUnreachable"


class RegistryRefusal(EdgekubeError):
    """The registry refused the request, or its certificate is not trusted."""

    def __init__(self, message: str, status: int = 502, *, problem_reason: str = "") -> None:
        super().__init__(message, problem_reason=problem_reason or STATUS_CAUSES.get(status, ""))
        self.status = status


def failure_of_all(errors: Sequence[EdgekubeError]) -> EdgekubeError:
    """Combine the errors of a registry and its mirrors. A retry may succeed if one was unreachable."""
    is_temporary = any(isinstance(error, RegistryConnectionError) for error in errors)
    error_type = RegistryConnectionError if is_temporary else RegistryRefusal
    return combine_attempts(errors, error_type, least_relevant=("ImageNotFound", "RegistryUnreachable"))


class _Error(msgspec.Struct):
    code: str
    message: str = ""


class _ErrorResponse(msgspec.Struct):
    errors: list[_Error]


@dataclass(frozen=True, slots=True)
class RegistryResponse:
    """An image registry's HTTP response whose body has not been read yet."""

    status: int
    headers: Mapping[str, str]
    connection: ClientConnection
    url: str
    sender: Destination

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the body of the registry's response in chunks.

        Raise RegistryConnectionError if the connection fails.
        """
        body = aiter(self.connection.body())
        while True:
            try:
                async with time_limit(STALL_TIMEOUT_SECONDS):
                    chunk = await anext(body)
            except StopAsyncIteration:
                return
            except (OSError, HttpError, TimeoutError) as error:
                raise RegistryConnectionError(_describe_error(error)) from error
            yield chunk

    async def read(self, limit: int) -> bytes:
        """Return the whole body of the registry's response.

        Raises:
            RegistryConnectionError: The connection failed.
            RegistryRefusal: The body is larger than `limit` bytes.
        """
        body = bytearray()
        async for chunk in self.chunks():
            body += chunk
            if len(body) > limit:
                raise RegistryRefusal("the registry's response is too large")
        return bytes(body)


@dataclass(frozen=True, slots=True)
class _Route:
    """An open connection. `proxy` is set if the request must be addressed to a proxy."""

    connection: ClientConnection
    destination: Destination
    proxy: HttpProxy | None = None


class RegistryClient:
    """A client for one repository in one registry.

    If `tls` is set, it creates the TLS context of each connection, instead of the endpoint's settings.
    `cluster` returns the addresses that `destinations` protects.
    """

    def __init__(
        self,
        endpoint: RegistryEndpoint,
        credentials: RegistryCredentials | None,
        *,
        proxies: ProxySettings | None = None,
        rate_limits: RateLimits | None = None,
        tls: Callable[[], ssl.SSLContext] | None = None,
        cluster: Callable[[], ClusterAddresses] = ClusterAddresses,
    ) -> None:
        self._cluster = cluster
        self._own_tls = tls
        self._endpoint = endpoint
        self._credentials = credentials
        self._proxies = proxies or ProxySettings()
        self._rate_limits = rate_limits or RateLimits()
        host = HUB_HOST if endpoint.host == DOCKER_HUB else endpoint.host
        self._base = f"{endpoint.url or f'https://{host}/v2'}/{endpoint.path}/"
        self._netloc = urlsplit(self._base).netloc
        self._query = f"?{urlencode({'ns': endpoint.namespace})}" if endpoint.namespace else ""
        self._authorization = ""

    @asynccontextmanager
    async def request(
        self, path: str, headers: Mapping[str, str], *, method: str = "GET"
    ) -> AsyncIterator[RegistryResponse]:
        """Send a request, authenticating if necessary, and yield the response.

        Args:
            path: The path within the repository, such as `manifests/TAG` or `blobs/DIGEST`.
            headers: Additional request headers.

        Raises:
            RegistryConnectionError: The connection failed, or the registry is temporarily unavailable.
            RegistryRefusal: The registry refused the request.
        """
        # Docker Hub limits each account separately, and it counts only GET requests for manifests.
        limit = (self._endpoint.host, self._credentials, method, path.partition("/")[0])
        await self._wait_for_pause(limit)
        for attempt in range(2):
            request_headers = dict(headers) | (
                {"Authorization": self._authorization} if self._authorization else {}
            )
            url = f"{self._base}{path}{self._query}"
            async with self._follow(
                method, url, request_headers, referrer=None, has_digest=path.startswith("blobs/")
            ) as reply:
                if reply.status != 401 or attempt:
                    if reply.status >= 400 and reply.status != 416:
                        summary = f"the image registry {self._endpoint.host} returned"
                        raise await self._failure(reply, summary, limit=limit)
                    yield reply
                    return
            self._authorization = await self._authorize(reply, limit=limit)

    async def _wait_for_pause(self, limit: Hashable) -> None:
        seconds, reason = self._rate_limits.remaining(limit)
        if seconds > MAX_WAIT_SECONDS:
            raise RegistryConnectionError(reason, problem_reason="RegistryRateLimited")
        if seconds:
            await asyncio.sleep(seconds)

    async def _failure(self, reply: RegistryResponse, summary: str, *, limit: Hashable) -> EdgekubeError:
        """Return the exception for an error response, and start the pause that the response requests."""
        message = f"{summary} HTTP {reply.status}"
        with suppress(RegistryConnectionError, RegistryRefusal, TimeoutError):
            async with time_limit(ERROR_TIMEOUT_SECONDS):
                if detail := error_message(await reply.read(MAX_ERROR_BYTES), reply.status):
                    message += f": {detail}"
        if reply.status < 500 and reply.status != 429:
            return RegistryRefusal(message, reply.status)
        if seconds := retry_after_seconds(reply.headers):
            message += f" (it requested a pause of {math.ceil(seconds)} s)"
            self._rate_limits.pause(limit, seconds, reason=message)
        # The registry is busy or restarting, which does not mean that the image is unavailable.
        is_limited = reply.status == 429 or seconds
        return RegistryConnectionError(message, problem_reason="RegistryRateLimited" if is_limited else "")

    async def _authorize(self, challenge: RegistryResponse, *, limit: Hashable) -> str:
        scheme, _, rest = challenge.headers.get("www-authenticate", "").partition(" ")
        # The target of a redirect must not be able to choose who receives the password (CVE-2020-15157).
        credentials = self._credentials if self._is_same_origin(challenge.url, self._base) else None
        basic_auth = basic_authorization(credentials) if credentials else ""
        if scheme.lower() != "bearer":
            return basic_auth
        url = token_url(rest, self._endpoint.path)
        if credentials and not credentials.username:
            # See https://distribution.github.io/distribution/spec/auth/oauth/.
            url, _, query = url.partition("?")
            form = dict(parse_qsl(query)) | {
                "grant_type": "refresh_token",
                "refresh_token": credentials.password,
                "client_id": "edgekube",
            }
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            request = self._follow(
                "POST", url, headers, referrer=challenge.sender, body=urlencode(form).encode()
            )
        else:
            request = self._follow(
                "GET", url, {"Authorization": basic_auth} if basic_auth else {}, referrer=challenge.sender
            )
        async with request as reply:
            if reply.status != 200:
                summary = f"{urlsplit(url).netloc} refused to issue a token for access to the image registry:"
                raise await self._failure(reply, summary, limit=limit)
            return bearer_authorization(await reply.read(MAX_TOKEN_BYTES))

    def _is_downgrade(self, url: str) -> bool:
        is_verified = self._base.startswith("https:") and not self._endpoint.insecure
        return is_verified and urlsplit(url).scheme != "https"

    def _require_tls(self, url: str) -> None:
        if self._is_downgrade(url):
            raise RegistryConnectionError(
                f"the registry {self._endpoint.host} returned a URL on {urlsplit(url).netloc[:80]!r} without "
                "TLS, which is not allowed. Set the registry's external URL to an https:// URL, or "
                "configure the registry as insecure",
                problem_reason="RegistryUntrusted",
            )

    def _is_same_origin(self, url: str, first: str) -> bool:
        return urlsplit(url).netloc == urlsplit(first).netloc and not self._is_downgrade(url)

    @asynccontextmanager
    async def _follow(
        self,
        method: str,
        url: str,
        headers: dict[str, str],
        *,
        referrer: Destination | None,
        has_digest: bool = False,
        body: bytes = b"",
    ) -> AsyncIterator[RegistryResponse]:
        """Send a request and follow redirects.

        Credentials are sent only to the first host. A redirect may drop TLS only if `has_digest` is true,
        because the digest then protects the content. `referrer` is the server that has named the URL, if any.
        """
        for _ in range(MAX_REDIRECTS):
            if not has_digest:
                self._require_tls(url)
            route = await self._connect(url, referrer)
            try:
                reply = await _request(
                    route, url, name=self._name_of(url), method=method, headers=headers, body=body
                )
                if reply.status not in REDIRECT_STATUSES or "location" not in reply.headers:
                    yield reply
                    return
            finally:
                abort(route.connection.writer.transport)
            referrer = reply.sender
            next_url = _resolve(url, reply.headers["location"])
            if not self._is_same_origin(next_url, url):
                headers = {name: value for name, value in headers.items() if name != "Authorization"}
                body = b""
            url = next_url
        raise RegistryRefusal(f"cannot download {url}: too many redirections")

    def _name_of(self, url: str) -> str:
        """Return the host of a URL for messages. The endpoint's own URL may be only a forwarded port."""
        netloc = urlsplit(url).netloc
        return self._endpoint.host if self._endpoint.url and netloc == self._netloc else netloc

    async def _connect(self, url: str, referrer: Destination | None) -> _Route:
        parts = urlsplit(url)
        secure = parts.scheme == "https"
        host = parts.hostname or ""
        is_registry_host = parts.netloc == self._netloc
        prefix = f"{self._name_of(url)}:"
        try:
            async with time_limit(CONNECT_TIMEOUT_SECONDS):
                context = await asyncio.to_thread(self._tls, parts.netloc) if secure else None
                port = parts.port or (443 if secure else 80)
                try:
                    return await self._open(host, port, context=context, referrer=referrer)
                except (ssl.SSLError, ConnectionError) as error:
                    if not (secure and is_registry_host and self._endpoint.insecure):
                        raise
                    prefix += f" {_describe_error(error)}; without TLS:"
                # As in podman, a registry that is configured as insecure may use plain HTTP.
                route = await self._open(host, parts.port or 80, context=None, referrer=referrer)
        except ssl.SSLError as error:
            raise RegistryRefusal(f"{prefix} {error}", problem_reason="RegistryUntrusted") from error
        except (OSError, ValueError, TimeoutError) as error:
            raise RegistryConnectionError(
                f"{prefix} {_describe_error(error, CONNECT_TIMEOUT_SECONDS)}"
            ) from error
        self._base = self._base.replace("https://", "http://", 1)
        return route

    async def _open(
        self, host: str, port: int, *, context: ssl.SSLContext | None, referrer: Destination | None
    ) -> _Route:
        """Connect to the first permitted address of a host that accepts the connection."""
        proxy = self._proxies.proxy_for(host, port, secure=context is not None)
        is_from_registry = referrer is None or referrer.host == urlsplit(self._base).hostname
        failure: Exception | None = None
        for address, zone in await self._addresses(host, port, is_proxied=proxy is not None):
            target = Destination(host=host, port=port, zone=zone)
            if reason := plan_refusal(
                target,
                referrer,
                is_listed=self._endpoint.is_listed and is_from_registry,
                is_verified=context is not None and context.check_hostname,
            ):
                failure = failure or RegistryConnectionError(
                    f"{url_host(host)}:{port}: {reason}", problem_reason="RegistryAddressForbidden"
                )
            elif proxy is not None:
                if context is None:
                    return _Route(await proxy.connect(), target, proxy)
                return _Route(await proxy.tunnel(host, port, context=context), target)
            else:
                name = host if context else None
                try:
                    streams = await asyncio.open_connection(address, port, ssl=context, server_hostname=name)
                    return _Route(ClientConnection(*streams), target)
                except ssl.SSLError:
                    raise
                except OSError as error:
                    # Keep an error after which an insecure registry is tried without TLS.
                    failure = failure if isinstance(failure, ConnectionError) else error
        try:
            raise failure or ConnectionError("the host has no address")
        finally:
            del failure  # The exception would form a reference cycle with this frame.

    async def _addresses(self, host: str, port: int, *, is_proxied: bool) -> list[tuple[str, Zone]]:
        """Resolve a host, and return each of its addresses with its zone."""
        try:
            found = await asyncio.get_running_loop().getaddrinfo(
                host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST if is_proxied else 0
            )
        except socket.gaierror:
            if not is_proxied:
                raise
            # The proxy resolves names, and a node behind a proxy often cannot.
            return [(host, Zone.PUBLIC)]
        cluster = self._cluster()
        addresses = [str(each[4][0]) for each in found[:MAX_ADDRESSES]]
        zones = [(address, zone_of(address, port, cluster=cluster)) for address in addresses]
        if self._endpoint.fallback_address and is_loopback(host):
            zones.append((self._endpoint.fallback_address, zones[0][1]))
        return zones

    def _tls(self, netloc: str) -> ssl.SSLContext:
        if self._own_tls is not None:
            return self._own_tls()
        context = verifying_context()
        # As in containerd, the setting also covers the registry's token server and blob storage. A registry
        # on the loopback interface is insecure by default, so other hosts are still verified in that case.
        if self._endpoint.insecure and (netloc == self._netloc or not is_local_registry(self._netloc)):
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if self._endpoint.ca_file:
            context.load_verify_locations(self._endpoint.ca_file)
        if self._endpoint.cert_file and netloc == self._netloc:
            context.load_cert_chain(self._endpoint.cert_file, self._endpoint.key_file)
        for folder in (root / netloc for root in CERTIFICATE_DIRS):
            for authority in folder.glob("*.crt"):
                context.load_verify_locations(authority)
            for client_cert in folder.glob("*.cert"):
                context.load_cert_chain(client_cert, client_cert.with_suffix(".key"))
        return context


def token_url(challenge: str, repository: str) -> str:
    """Build the URL of a registry's token server from its `WWW-Authenticate: Bearer` challenge.

    Raise RegistryRefusal if the URL is malformed.
    """
    # The first value of each parameter wins. Without \b, the regex would rescan a long word from each letter.
    parameters = dict(reversed(re.findall(r'\b(\w+)="([^"]*)"', challenge)))
    query = {"scope": f"repository:{repository}:pull"} | parameters
    return _resolve("", f"{query.pop('realm', '')}?{urlencode(query)}")


def bearer_authorization(body: bytes) -> str:
    """Convert a token server's response to a value for the Authorization header.

    Raises:
        RegistryRefusal: The response is malformed.
    """
    try:
        token_response = decode_json(body, dict[str, object])
    except MalformedData as error:
        raise RegistryRefusal(f"the registry's token is malformed: {error}") from error
    token = token_response.get("token") or token_response.get("access_token")
    if not isinstance(token, str) or not re.fullmatch(r"[!-~]+", token):
        raise RegistryRefusal("the registry's token server returned no valid token or access_token")
    return f"Bearer {token}"


def error_message(body: bytes, status: int) -> str:
    """Return the registry's explanation from the body of an error response, or "" if there is none.

    The message appears in a pod's events, and a pod can name any host as its registry. Therefore only the
    registry API's error format is shown. The exception is status 429, for which Docker Hub sends plain text.
    """
    try:
        errors = decode_json(body, _ErrorResponse).errors
        text = "; ".join(error.message or error.code for error in errors)
    except MalformedData:
        text = body.decode(errors="replace") if status == 429 and b"<" not in body else ""
    return "".join(filter(str.isprintable, " ".join(text.split())))[:MAX_MESSAGE_LENGTH]


def _resolve(base: str, location: str) -> str:
    try:
        url = urljoin(base, location)
        urlsplit(url)
    except ValueError as error:
        raise RegistryRefusal(f"the registry redirects to a malformed URL: {location[:60]!r}") from error
    return url


def basic_authorization(credentials: RegistryCredentials) -> str:
    """Return credentials as a value of the Authorization header (RFC 7617)."""
    return f"Basic {base64.b64encode(f'{credentials.username}:{credentials.password}'.encode()).decode()}"


async def _request(
    route: _Route,
    url: str,
    *,
    name: str,
    method: str,
    headers: Mapping[str, str],
    body: bytes,
) -> RegistryResponse:
    parts = urlsplit(url)
    target = f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}"
    fields = {"Host": parts.netloc, "User-Agent": "edgekube", "Connection": "close"} | dict(headers)
    if route.proxy is not None:
        target = f"http://{parts.netloc}{target}"
        fields |= route.proxy.headers
    try:
        async with time_limit(STALL_TIMEOUT_SECONDS):
            response = await route.connection.request(method, target, fields, body=body)
    except (OSError, HttpError, TimeoutError) as error:
        raise RegistryConnectionError(f"{name}: {_describe_error(error)}") from error
    return RegistryResponse(response.status, response.headers, route.connection, url, route.destination)


def _describe_error(error: Exception, seconds: float = STALL_TIMEOUT_SECONDS) -> str:
    if isinstance(error, TimeoutError):
        return f"no response within {seconds:.0f} s"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, HttpError):
        # The parser quotes what it has received, which may be the greeting of a private service.
        return re.split(r"""(?:bytearray\()?\bb['"]""", str(error))[0].rstrip(": ")
    return (error.strerror if isinstance(error, OSError) else "") or str(error) or type(error).__name__

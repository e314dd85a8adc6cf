"""A client of an image registry: tokens, redirections, TLS (https://distribution.github.io/distribution/spec/api/)."""

import asyncio
import base64
import re
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode, urljoin, urlsplit

from edgekube.lib.aio import abort
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.runtime.base import RegistryCredentials
from edgekube.runtime.registry.configuration import RegistryEndpoint
from edgekube.runtime.registry.reference import DOCKER_HUB

CERTIFICATES = (Path("/etc/containers/certs.d"), Path("/etc/docker/certs.d"))
HUB_HOST = "registry-1.docker.io"
REDIRECTED = frozenset((301, 302, 303, 307, 308))
HOPS = 10
CONNECT = 15.0
"""Seconds for connecting, TLS included: pulls from other registries wait for this one."""
STALL = 60.0
"""Seconds without a byte after which a connection counts as broken."""
TOKEN_LIMIT = 1 << 20


class RegistryConnectionError(EdgekubeError):
    """The connection failed: retry, resuming where it stopped."""


class RegistryRefusal(EdgekubeError):
    """The registry refused the request, or its certificate is not trusted."""

    def __init__(self, message: str, status: int = 502) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class RegistryResponse:
    """A response whose body has not been read yet."""

    status: int
    headers: Mapping[str, str]
    connection: ClientConnection
    url: str

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yield the body; raises RegistryConnectionError."""
        body = aiter(self.connection.body())
        while True:
            try:
                async with asyncio.timeout(STALL):
                    piece = await anext(body)
            except StopAsyncIteration:
                return
            except (OSError, HttpError, TimeoutError) as error:
                raise RegistryConnectionError(_why(error)) from error
            yield piece

    async def read(self, limit: int) -> bytes:
        """Return the whole body; raises RegistryConnectionError, RegistryRefusal when it is larger than `limit`."""
        body = bytearray()
        async for piece in self.pieces():
            body += piece
            if len(body) > limit:
                raise RegistryRefusal("the registry's answer is too large")
        return bytes(body)


class RegistryClient:
    """One repository in one registry."""

    def __init__(self, endpoint: RegistryEndpoint, login: RegistryCredentials | None) -> None:
        self._endpoint = endpoint
        self._login = login
        host = HUB_HOST if endpoint.host == DOCKER_HUB else endpoint.host
        self._base = f"{endpoint.url or f'https://{host}/v2'}/{endpoint.path}/"
        self._authorization = ""

    @asynccontextmanager
    async def ask(
        self, path: str, headers: Mapping[str, str], *, method: str = "GET"
    ) -> AsyncIterator[RegistryResponse]:
        """Request manifests/… or blobs/…; raises RegistryConnectionError, RegistryRefusal."""
        for attempt in range(2):
            own = dict(headers) | ({"Authorization": self._authorization} if self._authorization else {})
            async with self._follow(
                method, self._base + path, own, has_digest=path.startswith("blobs/")
            ) as reply:
                if reply.status != 401 or attempt:
                    if reply.status >= 500 or reply.status == 429:
                        # Busy or restarting: that says nothing of the image.
                        raise RegistryConnectionError(f"{self._endpoint.host} answers {reply.status}")
                    if reply.status >= 400 and reply.status != 416:
                        raise RegistryRefusal(f"{self._endpoint.host} answers {reply.status}", reply.status)
                    yield reply
                    return
                challenge = reply.headers.get("www-authenticate", "")
            self._authorization = await self._authorize(challenge, asker=reply.url)

    async def _authorize(self, challenge: str, *, asker: str) -> str:
        scheme, _, rest = challenge.partition(" ")
        # Where a registry redirects to has no say in who gets the password (CVE-2020-15157).
        is_registry = self._is_same_origin(asker, self._base)
        known = basic_authorization(self._login) if self._login and is_registry else ""
        if scheme.lower() != "bearer":
            return known
        url = token_url(rest, self._endpoint.path)
        async with self._follow("GET", url, {"Authorization": known} if known else {}) as reply:
            if reply.status != 200:
                raise RegistryRefusal(f"{urlsplit(url).netloc} gives no token: {reply.status}", reply.status)
            return bearer_authorization(await reply.read(TOKEN_LIMIT))

    def _is_downgrade(self, url: str) -> bool:
        is_verified = self._base.startswith("https:") and not self._endpoint.insecure
        return is_verified and urlsplit(url).scheme != "https"

    def _require_tls(self, url: str) -> None:
        if self._is_downgrade(url):
            # No refusal, after which podman would try by itself, and follow.
            raise RegistryConnectionError(
                f"{self._endpoint.host} refers to {urlsplit(url).netloc[:80]!r} without TLS: "
                "correct its external URL, or configure it as insecure"
            )

    def _is_same_origin(self, url: str, first: str) -> bool:
        return urlsplit(url).netloc == urlsplit(first).netloc and not self._is_downgrade(url)

    @asynccontextmanager
    async def _follow(
        self, method: str, url: str, headers: dict[str, str], *, has_digest: bool = False
    ) -> AsyncIterator[RegistryResponse]:
        """Send a request and follow redirections; credentials go to the first host only, and only what `has_digest` leaves TLS."""
        for _ in range(HOPS):
            if not has_digest:
                self._require_tls(url)
            connection = await self._connect(url)
            try:
                reply = await _request(connection, method, url, headers)
                if reply.status not in REDIRECTED or "location" not in reply.headers:
                    yield reply
                    return
            finally:
                abort(connection.writer.transport)
            after = _resolve(url, reply.headers["location"])
            if not self._is_same_origin(after, url):
                headers = {name: value for name, value in headers.items() if name != "Authorization"}
            url = after
        raise RegistryRefusal(f"{url}: too many redirections")

    async def _connect(self, url: str) -> ClientConnection:
        parts = urlsplit(url)
        secure = parts.scheme == "https"
        host = parts.hostname or ""
        own = parts.netloc == self._endpoint.host
        try:
            async with asyncio.timeout(CONNECT):
                context = await asyncio.to_thread(self._tls, parts.netloc) if secure else None
                port = parts.port or (443 if secure else 80)
                try:
                    return await self._open(host, port, context=context)
                except (ssl.SSLError, ConnectionError):
                    if not (secure and own and self._endpoint.insecure):
                        raise
                # Like podman: a registry that need not be secure may speak plain HTTP.
                found = await self._open(host, parts.port or 80, context=None)
        except ssl.SSLError as error:
            raise RegistryRefusal(f"{parts.netloc}: {error}") from error
        except (OSError, ValueError, TimeoutError) as error:
            raise RegistryConnectionError(f"{parts.netloc}: {_why(error, CONNECT)}") from error
        self._base = self._base.replace("https://", "http://", 1)
        return found

    async def _open(self, host: str, port: int, *, context: ssl.SSLContext | None) -> ClientConnection:
        try:
            return ClientConnection(*await asyncio.open_connection(host, port, ssl=context))
        except OSError as error:
            fallback = self._endpoint.fallback_address
            if isinstance(error, ssl.SSLError) or not (fallback and is_loopback(host)):
                raise
        name = host if context else None
        return ClientConnection(
            *await asyncio.open_connection(fallback, port, ssl=context, server_hostname=name)
        )

    def _tls(self, netloc: str) -> ssl.SSLContext:
        context = ssl.create_default_context()
        if netloc == self._endpoint.host and self._endpoint.insecure:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if self._endpoint.ca_file:
            context.load_verify_locations(self._endpoint.ca_file)
        if self._endpoint.cert_file and netloc == self._endpoint.host:
            context.load_cert_chain(self._endpoint.cert_file, self._endpoint.key_file)
        for folder in (root / netloc for root in CERTIFICATES):
            for authority in folder.glob("*.crt"):
                context.load_verify_locations(authority)
            for own in folder.glob("*.cert"):
                context.load_cert_chain(own, own.with_suffix(".key"))
        return context


def token_url(challenge: str, repository: str) -> str:
    """Return where the parameters of a Bearer challenge say that tokens are; raises RegistryRefusal."""
    # The first of each counts. Without \b a long word is tried from each of its letters.
    asked = dict(reversed(re.findall(r'\b(\w+)="([^"]*)"', challenge)))
    query = {"scope": f"repository:{repository}:pull"} | asked
    return _resolve("", f"{query.pop('realm', '')}?{urlencode(query)}")


def bearer_authorization(body: bytes) -> str:
    """Return a token server's answer as a value of the Authorization header; raises RegistryRefusal."""
    try:
        answer = decode_json(body, dict[str, object])
    except MalformedData as error:
        raise RegistryRefusal(f"the registry's token is malformed: {error}") from error
    return f"Bearer {answer.get('token') or answer.get('access_token')}"


def _resolve(base: str, location: str) -> str:
    try:
        url = urljoin(base, location)
        urlsplit(url)
    except ValueError as error:
        raise RegistryRefusal(f"the registry names a malformed URL: {location[:60]!r}") from error
    return url


def basic_authorization(login: RegistryCredentials) -> str:
    """Return credentials as a value of the Authorization header (RFC 7617)."""
    return f"Basic {base64.b64encode(f'{login.username}:{login.password}'.encode()).decode()}"


async def _request(
    connection: ClientConnection, method: str, url: str, headers: Mapping[str, str]
) -> RegistryResponse:
    parts = urlsplit(url)
    target = f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}"
    fields = {"Host": parts.netloc, "User-Agent": "edgekube", "Connection": "close"} | dict(headers)
    try:
        async with asyncio.timeout(STALL):
            response = await connection.request(method, target, fields)
    except (OSError, HttpError, TimeoutError) as error:
        raise RegistryConnectionError(f"{parts.netloc}: {_why(error)}") from error
    return RegistryResponse(response.status, response.headers, connection, url)


def _why(error: Exception, seconds: float = STALL) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {seconds:.0f} s"
    return (error.strerror if isinstance(error, OSError) else "") or str(error) or type(error).__name__

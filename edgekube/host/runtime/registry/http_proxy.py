"""Selects the HTTP proxy for a registry request, and opens connections through it.

The variables HTTPS_PROXY, HTTP_PROXY and NO_PROXY have the same meaning as in containerd and podman, which
use the Go package golang.org/x/net/http/httpproxy.
"""

import asyncio
import base64
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Self
from urllib.parse import unquote, urlsplit

from edgekube.lib.aio import abort
from edgekube.lib.net.hosts import is_loopback, url_host
from edgekube.lib.net.http1 import ClientConnection, HttpError
from edgekube.lib.net.tls import verifying_context


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpProxy:
    """A forward proxy. `headers` authenticate each request to it."""

    host: str
    port: int
    uses_tls: bool = False
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)

    async def connect(self) -> ClientConnection:
        """Open a connection to the proxy itself, for a plain HTTP request with an absolute URL.

        Raises:
            ConnectionError: The proxy is unreachable.
        """
        context = await asyncio.to_thread(verifying_context) if self.uses_tls else None
        try:
            return ClientConnection(*await asyncio.open_connection(self.host, self.port, ssl=context))
        except OSError as error:
            raise ConnectionError(f"cannot connect to the proxy {self.host}: {error}") from error

    async def tunnel(self, host: str, port: int, *, context: ssl.SSLContext) -> ClientConnection:
        """Open a TLS connection to `host` through the proxy (RFC 9110, section 9.3.6).

        Raises:
            OSError: The proxy is unreachable, it refused the tunnel, or the TLS handshake failed.
        """
        target = f"{url_host(host)}:{port}"
        connection = await self.connect()
        try:
            await self._request_tunnel(connection, target)
            await connection.writer.start_tls(context, server_hostname=host)
        except BaseException:
            abort(connection.writer.transport)
            raise
        return ClientConnection(connection.reader, connection.writer)

    async def _request_tunnel(self, connection: ClientConnection, target: str) -> None:
        try:
            response = await connection.request("CONNECT", target, {"Host": target, **self.headers})
        except HttpError as error:
            raise ConnectionError(f"the proxy {self.host} sent an invalid response: {error}") from error
        if response.status // 100 != 2:
            raise ConnectionError(f"the proxy {self.host} refused the connection: HTTP {response.status}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxySettings:
    """The proxies for HTTPS and for plain HTTP, and the entries of NO_PROXY."""

    https: HttpProxy | None = None
    http: HttpProxy | None = None
    exceptions: tuple[str, ...] = ()

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Self:
        """Read the proxy variables. A name in upper case takes precedence over the same name in lower case.

        Raises:
            ValueError: A variable does not name an HTTP or HTTPS proxy. It may name a SOCKS proxy.
        """
        https, http, exceptions = (
            environment.get(name) or environment.get(name.lower(), "")
            for name in ("HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY")
        )
        return cls(
            https=_parse_proxy(https) if https else None,
            http=_parse_proxy(http) if http else None,
            exceptions=tuple(exceptions.lower().replace(",", " ").split()),
        )

    def proxy_for(self, host: str, port: int, *, secure: bool) -> HttpProxy | None:
        """Return the proxy for a connection, or None if the connection is direct."""
        if is_loopback(host) or any(_is_exempt(host, port, entry=entry) for entry in self.exceptions):
            return None
        return self.https if secure else self.http


def _parse_proxy(url: str) -> HttpProxy:
    # With a special character in it, a part of the password would appear in errors as the host or the port.
    invalid = ValueError("the proxy's URL is invalid. Percent-encode special characters in its password")
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        port = parts.port
    except ValueError:
        raise invalid from None
    if "@" in parts.path + parts.query + parts.fragment:
        raise invalid
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ValueError("the proxy's URL must start with http:// or https://")
    login = base64.b64encode(unquote(f"{parts.username}:{parts.password or ''}").encode()).decode()
    return HttpProxy(
        host=parts.hostname,
        port=port or (443 if parts.scheme == "https" else 80),
        uses_tls=parts.scheme == "https",
        headers={"Proxy-Authorization": f"Basic {login}"} if parts.username else {},
    )


def _is_exempt(host: str, port: int, *, entry: str) -> bool:
    """Return whether an entry of NO_PROXY applies to a host and port.

    An entry is `*`, a CIDR, or an IP address or domain with an optional port. A domain includes its
    subdomains. If it starts with `.` or `*.`, it includes only the subdomains.
    """
    name = entry.removesuffix(f":{port}").strip("[]")
    with suppress(ValueError):
        return ip_address(host) in ip_network(name, strict=False)
    suffix = name.removeprefix("*")
    return entry == "*" or host == name or host.endswith(suffix if suffix.startswith(".") else f".{name}")

"""A blocking REST client that is based on `http.client`.

The CLI uses it because it imports quickly and works on every operating system.
"""

import json
import re
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote, urlencode, urlsplit

from edgekube.client.errors import Unreachable, error_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib.net.hosts import url_host

JSON = "application/json"
CONNECT_SECONDS = 10.0
CHUNK_BYTES = 1 << 16
WARNING_PATTERN = r'299 \S+ "((?:[^"\\]|\\.)*)"'
Query = Mapping[str, str] | Iterable[tuple[str, str]]


class RestClient:
    """A client that sends requests to one API server, one at a time over a single connection.

    Its methods raise `StatusError` for an error response and `Unreachable` if there is no response.
    """

    def __init__(
        self,
        config: ClientConfig,
        *,
        seconds: float = 60.0,
        on_warning: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Create a client without connecting.

        Args:
            config: The server's address and the credentials.
            seconds: The timeout of one request.
            on_warning: Receives the text of each Warning header that the server sends (KEP-1693).
        """
        self._on_warning = on_warning
        self.shown_warnings: set[str] = set()
        """The warnings that the caller has shown in advance. They do not reach `on_warning`."""
        self.config = config
        self._seconds = seconds
        parts = urlsplit(config.server)
        self._tls = parts.scheme == "https"
        self._host = parts.hostname or ""
        self._port = parts.port or (443 if self._tls else 80)
        self._prefix = parts.path.rstrip("/")
        self._context: ssl.SSLContext | None = None
        self._connection: HTTPConnection | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection to the API server. The next request opens a new connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def get(self, path: str, query: Query = (), *, accept: str = JSON) -> Any:
        """Send a GET request and return the decoded JSON response.

        Args:
            path: The URL path, relative to the server's URL.
            query: The query parameters, as a mapping or as pairs.
            accept: The Accept header.
        """
        return json.loads(self.request("GET", path, query, accept=accept))

    def send(
        self, method: str, path: str, body: object, *, query: Query = (), content_type: str = JSON
    ) -> Any:
        """Send a request with a JSON body and return the decoded JSON response.

        Args:
            method: The HTTP method.
            path: The URL path, relative to the server's URL.
            body: The value to encode as JSON.
            query: The query parameters, as a mapping or as pairs.
            content_type: The media type of the body, such as a patch type.
        """
        data = json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
        return json.loads(self.request(method, path, query, body=data, content_type=content_type) or b"null")

    def request(
        self,
        method: str,
        path: str,
        query: Query = (),
        *,
        body: bytes = b"",
        accept: str = JSON,
        content_type: str = JSON,
        limit: int | None = None,
    ) -> bytes:
        """Send a request and return the raw body of the successful response.

        Args:
            method: The HTTP method.
            path: The URL path, relative to the server's URL.
            query: The query parameters, as a mapping or as pairs.
            body: The request body.
            accept: The Accept header.
            content_type: The media type of the body.
            limit: The maximum number of bytes to read, or None to read the whole body.
        """
        headers = {"Accept": accept} | ({"Content-Type": content_type} if body else {})
        return self._read(self._get_response(method, path, query, body=body, headers=headers), limit)

    def location_of(
        self,
        method: str,
        path: str,
        query: Query = (),
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
    ) -> str:
        """Send a request and return the Location header of the successful response, or "" if it has none."""
        response = self._get_response(method, path, query, body=body, headers=headers or {})
        self._read(response, None)
        return response.getheader("Location", "")

    def _read(self, response: HTTPResponse, limit: int | None) -> bytes:
        try:
            data = response.read(limit)
            if limit is not None:
                response.close()
                self.close()
        except (OSError, HTTPException) as error:
            self.close()
            raise self.unreachable(error) from error
        if response.status >= 400:
            raise error_of(response.status, data)
        return data

    def stream(self, path: str, query: Query = ()) -> Iterator[bytes]:
        """Send a GET request and yield the body in chunks as they arrive, for logs and watches."""
        response = self._get_response("GET", path, query, headers={"Accept": JSON})
        if response.status >= 400:
            raise error_of(response.status, response.read())
        if self._connection is not None and self._connection.sock is not None:
            self._connection.sock.settimeout(None)
        try:
            while chunk := response.read1(CHUNK_BYTES):
                yield chunk
        except IncompleteRead:
            return
        except (OSError, HTTPException) as error:
            raise self.unreachable(error) from error
        finally:
            self.close()

    def connect(self) -> socket.socket:
        """Open a new connection to the server and return its socket, for streaming protocols.

        Raises:
            Unreachable: The connection or the TLS handshake failed.
            KubeconfigError: A certificate or the key is invalid.
        """
        try:
            if self._tls and self._context is None:
                self._context = self.config.ssl_context()
            plain = socket.create_connection((_host(self._host), self._port), timeout=CONNECT_SECONDS)  # type: ignore[arg-type]  # getaddrinfo takes bytes, typeshed does not
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._context is None:
                return plain
            # The host is reachable, so use the longer timeout. A node's local API only starts on the first
            # connection.
            plain.settimeout(self._seconds)
            name = self.config.server_name or self._host
            return self._context.wrap_socket(plain, server_hostname=_host(name))
        except OSError as error:
            raise self.unreachable(error) from error

    def target(self, path: str, query: Query = ()) -> str:
        """Return the request target, which is the escaped path with its query string."""
        text = urlencode(query if isinstance(query, Mapping) else list(query))
        return self._prefix + quote(path, safe="/:@!$&'()*+,;=~") + ("?" + text if text else "")

    @property
    def authority(self) -> str:
        """The server's host and port, formatted for the Host header."""
        host = url_host(self._host)
        return f"{host}:{self._port}"

    def _get_response(
        self, method: str, path: str, query: Query, *, headers: Mapping[str, str], body: bytes = b""
    ) -> HTTPResponse:
        target = self.target(path, query)
        reused = self._connection is not None and self._connection.sock is not None
        try:
            try:
                return self._exchange(method, target, body, headers)
            except ConnectionError:
                # The server may close an idle connection at any time, and a GET request is safe to repeat.
                if not reused or method != "GET":
                    raise
                self.close()
                return self._exchange(method, target, body, headers)
        except (OSError, HTTPException) as error:
            self.close()
            raise self.unreachable(error) from error

    def _exchange(self, method: str, target: str, body: bytes, headers: Mapping[str, str]) -> HTTPResponse:
        if self._connection is None or self._connection.sock is None:
            self._connection = HTTPConnection(self._host, self._port)
            self._connection.sock = self.connect()
            self._connection.sock.settimeout(self._seconds)
        self._connection.putrequest(method, target, skip_accept_encoding=True)
        for name, value in (*headers.items(), *self.config.headers()):
            self._connection.putheader(name, value)
        if body or method not in {"GET", "HEAD"}:
            self._connection.putheader("Content-Length", str(len(body)))
        self._connection.endheaders(body or None)
        response = self._connection.getresponse()
        for text in re.findall(WARNING_PATTERN, response.getheader("Warning", "")):
            if (warning := re.sub(r"\\(.)", r"\1", text)) not in self.shown_warnings:
                self._on_warning(warning)
        return response

    def unreachable(self, error: Exception) -> Unreachable:
        """Convert a connection error to an `Unreachable` error with the same message as kubectl's."""
        if isinstance(error, ConnectionRefusedError):
            text = (
                f"The connection to the server {self.authority} was refused - did you specify the "
                "right host or port?"
            )
            return Unreachable(text)
        if isinstance(error, ssl.SSLCertVerificationError):
            reason = f"tls: failed to verify certificate: x509: {error.verify_message}"
        elif isinstance(error, socket.gaierror):
            reason = f"dial tcp: lookup {self._host}: no such host"
        elif isinstance(error, TimeoutError):
            reason = f"dial tcp {self.authority}: i/o timeout"
        else:
            detail = getattr(error, "strerror", "") or str(error) or type(error).__name__
            reason = f"{self.authority}: {detail}"
        return Unreachable(f"Unable to connect to the server: {reason}")


def _host(name: str) -> str | bytes:
    """Return an ASCII host name as bytes, which prevents Python from loading its IDNA tables."""
    return name.encode() if name.isascii() else name

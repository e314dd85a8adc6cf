"""A blocking REST client over http.client: what the command line uses, since it starts fast and runs on any system."""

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
PIECE_BYTES = 1 << 16
WARNING_PATTERN = r'299 \S+ "((?:[^"\\]|\\.)*)"'
Query = Mapping[str, str] | Iterable[tuple[str, str]]


class RestClient:
    """Requests to one API server, one at a time over one connection; raises StatusError and Unreachable."""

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
        """Close the connection; the next request opens another."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def get(self, path: str, query: Query = (), *, accept: str = JSON) -> Any:
        """GET a path and return its JSON tree."""
        return json.loads(self.request("GET", path, query, accept=accept))

    def send(
        self, method: str, path: str, body: object, *, query: Query = (), content_type: str = JSON
    ) -> Any:
        """Send `body` as JSON and return the answer's JSON tree."""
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
        """Return the body of the successful answer, cut off after `limit` bytes."""
        headers = {"Accept": accept} | ({"Content-Type": content_type} if body else {})
        answer = self._answer(method, path, query, body=body, headers=headers)
        try:
            data = answer.read(limit)
            if limit is not None:
                answer.close()
                self.close()
        except (OSError, HTTPException) as error:
            self.close()
            raise self.unreachable(error) from error
        if answer.status >= 400:
            raise error_of(answer.status, data)
        return data

    def stream(self, path: str, query: Query = ()) -> Iterator[bytes]:
        """GET a path and yield its body as it comes, for as long as it lasts: logs and watches."""
        answer = self._answer("GET", path, query, headers={"Accept": JSON})
        if answer.status >= 400:
            raise error_of(answer.status, answer.read())
        if self._connection is not None and self._connection.sock is not None:
            self._connection.sock.settimeout(None)
        try:
            while piece := answer.read1(PIECE_BYTES):
                yield piece
        except IncompleteRead:
            return
        except (OSError, HTTPException) as error:
            raise self.unreachable(error) from error
        finally:
            self.close()

    def connect(self) -> socket.socket:
        """Return a new connection to the server, for streams. Raises Unreachable."""
        try:
            plain = socket.create_connection((_host(self._host), self._port), timeout=CONNECT_SECONDS)  # type: ignore[arg-type]  # getaddrinfo takes bytes, typeshed does not
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not self._tls:
                return plain
            if self._context is None:
                self._context = self.config.ssl_context()
            # The machine is there; a board's local API is only started by this connection.
            plain.settimeout(self._seconds)
            name = self.config.server_name or self._host
            return self._context.wrap_socket(plain, server_hostname=_host(name))
        except OSError as error:
            raise self.unreachable(error) from error

    def target(self, path: str, query: Query = ()) -> str:
        """Return a path of the API as the request line has it."""
        text = urlencode(query if isinstance(query, Mapping) else list(query))
        return self._prefix + quote(path, safe="/:@!$&'()*+,;=~") + ("?" + text if text else "")

    @property
    def authority(self) -> str:
        """The server's host and port as the Host header has them."""
        host = url_host(self._host)
        return f"{host}:{self._port}"

    def _answer(
        self, method: str, path: str, query: Query, *, headers: Mapping[str, str], body: bytes = b""
    ) -> HTTPResponse:
        target = self.target(path, query)
        reused = self._connection is not None and self._connection.sock is not None
        try:
            try:
                return self._exchange(method, target, body, headers)
            except ConnectionError:
                # The server may end an idle connection at any time; reading twice does no harm.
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
            self._on_warning(re.sub(r"\\(.)", r"\1", text))
        return response

    def unreachable(self, error: Exception) -> Unreachable:
        """Return what kubectl says when there is no answer."""
        if isinstance(error, ConnectionRefusedError):
            text = f"The connection to the server {self.authority} was refused - did you specify the right host or port?"
            return Unreachable(text)
        if isinstance(error, ssl.SSLCertVerificationError):
            reason = f"tls: failed to verify certificate: x509: {error.verify_message}"
        elif isinstance(error, socket.gaierror):
            reason = f"dial tcp: lookup {self._host}: no such host"
        elif isinstance(error, TimeoutError):
            reason = f"dial tcp {self.authority}: i/o timeout"
        else:
            reason = f"{self.authority}: {getattr(error, 'strerror', '') or error or type(error).__name__}"
        return Unreachable(f"Unable to connect to the server: {reason}")


def _host(name: str) -> str | bytes:
    """Return a host as bytes where that says the same: for text Python loads the tables of international names."""
    return name.encode() if name.isascii() else name

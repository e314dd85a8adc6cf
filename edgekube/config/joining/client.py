"""Make the HTTPS requests with which a machine joins a cluster.

The server is untrusted at first. Its CA certificate is downloaded without TLS verification and compared with
the expected hash. All later requests verify the server against that CA.

After a CA rotation, the server also offers its former CAs. Each of them still verifies the server, because it
has signed its successor.
"""

import contextlib
import http.client
import socket
import ssl
import threading
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from edgekube.api.edge.join_codes import printable
from edgekube.api.edge.reserved_ports import forwarding_seconds
from edgekube.config.joining.messages import JoinAnswer, JoinPending, JoinRequest
from edgekube.config.membership import AUTHORITY_PATH, JOIN_PATH, PEM_HEADER
from edgekube.config.websocket import FORWARDED_API_URL
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.tls import ignore_dates, unverified_context, verifying_context

CONNECT_TIMEOUT_SECONDS = 10.0
RESPONSE_TIMEOUT_SECONDS = 20.0
MAX_RESPONSE_BYTES = 64 << 10
WEBSOCKET_HINT = "An agent that can reach only port 443 or an HTTP proxy needs --server wss://HOST"


class _Status(msgspec.Struct):
    message: str = ""


class JoinRefused(EdgekubeError):
    """The server rejected a join request, or the server is not the one that the node expected."""

    problem_reason = "NotJoined"


class ServerUnavailable(EdgekubeError):
    """The server is unreachable or busy. The request can be retried later."""


def fetch_authority(server: str, expected: str) -> bytes:
    """Download a server's CA certificate and check its hash.

    Args:
        server: The URL of the server.
        expected: The hash of the server's current CA or of a former one, or "" to accept any current CA.

    Raises:
        JoinRefused: The response is not a certificate, or it has a different hash.
        ServerUnavailable: The server is unreachable or busy.
    """
    data = _check_status(*_call(server, AUTHORITY_PATH, context=unverified_context()))
    try:
        # The hash covers only one certificate, so the others must be discarded.
        offered = [pki.first_certificate(PEM_HEADER + part) for part in data.split(PEM_HEADER)[1:] or [b""]]
    except ValueError as error:
        raise JoinRefused("did not send a CA certificate, so it is not an edgekube server") from error
    authority = next((each for each in offered if expected in {"", pki.fingerprint(each)}), None)
    if authority is None:
        raise JoinRefused(
            "has a CA that does not match the join token or the stored membership, so it is "
            "another cluster's server. Check --server, or use a token that this server created"
        )
    return authority


def send_request(
    server: str, authority: bytes, *, request: JoinRequest, client: tuple[Path, Path] | None = None
) -> JoinAnswer | JoinPending:
    """Send a join request to a server and return its response.

    Args:
        server: The URL of the server.
        authority: The PEM CA certificate against which the server is verified.
        request: The join request.
        client: The files of a client certificate and its key, or None to send no certificate.

    Raises:
        JoinRefused: The server rejected the request, or its CA certificate or response is invalid.
        ServerUnavailable: The server is unreachable or busy.
    """
    try:
        context = ignore_dates(verifying_context(cadata=authority.decode()))
    except ssl.SSLError as error:
        raise JoinRefused(f"the server's CA certificate is invalid: {error}") from error
    if client is not None:
        try:
            context.load_cert_chain(*client)
        except OSError as error:
            raise JoinRefused(f"cannot load the client certificate {client[0]}: {error}") from error
    return decode_response(*_call(server, JOIN_PATH, context=context, body=msgspec.json.encode(request)))


def post(server: str, authority: bytes, *, path: str, body: bytes, limit: int) -> bytes:
    """Send a JSON POST request to a server and return the body of the response.

    Args:
        server: The URL of the server.
        authority: The PEM CA certificate against which the server is verified.
        path: The URL path.
        body: The JSON request body.
        limit: The maximum number of response bytes to read.

    Raises:
        JoinRefused: The server rejected the request.
        ServerUnavailable: The server is unreachable or busy.
    """
    context = ignore_dates(verifying_context(cadata=authority.decode()))
    return _check_status(*_call(server, path, context=context, body=body, limit=limit))


def decode_response(status: int, data: bytes) -> JoinAnswer | JoinPending:
    """Decode the status code and body of the response to a join request.

    Raises:
        JoinRefused: The server rejected the request, or the body is malformed.
        ServerUnavailable: The status code is 429 or 5xx.
    """
    try:
        answer: JoinAnswer | JoinPending = decode_json(_check_status(status, data), JoinAnswer | JoinPending)  # type: ignore[arg-type]  # a union is also accepted
    except MalformedData as error:
        raise JoinRefused(
            "the server's response is malformed, so it is not an edgekube server of this version"
        ) from error
    return answer


def _check_status(status: int, data: bytes) -> bytes:
    """Return the body of a successful HTTP response from the server that the node is joining.

    Raises:
        ServerUnavailable: The status code is 429 or 5xx.
        JoinRefused: The status code is any other code from 300 up.
    """
    if status < 300:
        return data
    try:
        message = decode_json(data, _Status).message
    except MalformedData:
        message = data.decode(errors="replace")
    error = ServerUnavailable if status >= 500 or status == 429 else JoinRefused
    raise error(printable(message, 300) or f"HTTP {status}")


def _call(
    server: str, path: str, *, context: ssl.SSLContext, body: bytes = b"", limit: int = MAX_RESPONSE_BYTES
) -> tuple[int, bytes]:
    try:
        url = urlsplit(server)
        connection = http.client.HTTPSConnection(
            url.hostname or "",
            url.port or 6443,
            timeout=CONNECT_TIMEOUT_SECONDS + forwarding_seconds(url.port or 0),
            context=context,
        )
        with contextlib.ExitStack() as stack:
            stack.callback(connection.close)
            connection.connect()
            connection.sock.settimeout(RESPONSE_TIMEOUT_SECONDS)
            # The socket timeout restarts with every byte, so a timer limits the total time.
            timer = threading.Timer(RESPONSE_TIMEOUT_SECONDS, _interrupt, (connection.sock,))
            timer.start()
            stack.callback(timer.cancel)
            connection.request("POST" if body else "GET", path, body, {"Content-Type": "application/json"})
            response = stack.enter_context(connection.getresponse())
            # Do not use read(), which ignores the limit if a chunk declares a negative size.
            data = bytearray(limit)
            return response.status, bytes(data[: response.readinto(data)])
    except (OSError, ValueError, http.client.HTTPException) as error:
        if server == FORWARDED_API_URL:
            raise ServerUnavailable("the WebSocket failed. `sudo edgekube status` shows why") from error
        if isinstance(error, TimeoutError):
            raise ServerUnavailable(f"timed out. {WEBSOCKET_HINT}") from error
        raise ServerUnavailable(printable(str(error), 300)) from error


def _interrupt(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)  # SSLSocket.shutdown() would continue without TLS.

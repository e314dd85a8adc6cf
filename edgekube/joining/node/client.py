"""A board's HTTPS calls to a server that may be anybody: its CA is fetched unverified, and believed by its hash."""

import contextlib
import http.client
import socket
import ssl
import threading
from urllib.parse import urlsplit

import msgspec

from edgekube.api.edge.join_codes import printable
from edgekube.config.membership import AUTHORITY_PATH, JOIN_PATH
from edgekube.joining.messages import JoinAnswer, JoinPending, JoinRequest
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.tls import ignore_dates

CONNECT_SECONDS = 10.0
ANSWER_SECONDS = 20.0
MAX_ANSWER_BYTES = 64 << 10


class _Status(msgspec.Struct):
    message: str = ""


class JoinRefused(EdgekubeError):
    """The server said no, or is not the one it should be."""


class ServerAway(EdgekubeError):
    """The server cannot be reached (yet), or is busy."""


def fetch_authority(server: str, expected: str) -> bytes:
    """Return the server's CA certificate if its hash is `expected` ("": any); raises JoinRefused, ServerAway."""
    blind = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    blind.check_hostname = False
    blind.verify_mode = ssl.CERT_NONE
    data = _successful(*_call(server, AUTHORITY_PATH, context=blind))
    try:
        # The hash is of the first certificate: any behind it must not be trusted with it.
        authority = pki.first_certificate(data)
    except ValueError as error:
        raise JoinRefused("sends no certificate: it is no edgekube server") from error
    if expected and pki.fingerprint(authority) != expected:
        raise JoinRefused(
            "has another CA than the join token or the stored membership names, so it is another cluster's server. "
            "Check --server, or use a token that this server created"
        )
    return authority


def send_request(server: str, authority: bytes, *, request: JoinRequest) -> JoinAnswer | JoinPending:
    """Ask a server that has a certificate of the CA `authority`; raises JoinRefused, ServerAway."""
    try:
        context = ignore_dates(ssl.create_default_context(cadata=authority.decode()))
    except ssl.SSLError as error:
        raise JoinRefused(f"its CA certificate is invalid: {error}") from error
    return read_answer(*_call(server, JOIN_PATH, context=context, body=msgspec.json.encode(request)))


def post(server: str, authority: bytes, *, path: str, body: bytes, limit: int) -> bytes:
    """Return the successful answer (`limit` bytes at most) of a server of the CA `authority`; raises JoinRefused, ServerAway."""
    context = ignore_dates(ssl.create_default_context(cadata=authority.decode()))
    return _successful(*_call(server, path, context=context, body=body, limit=limit))


def read_answer(status: int, data: bytes) -> JoinAnswer | JoinPending:
    """Decode the answer to a JoinRequest; raises JoinRefused, ServerAway."""
    try:
        answer: JoinAnswer | JoinPending = decode_json(_successful(status, data), JoinAnswer | JoinPending)  # type: ignore[arg-type]  # a union is a shape, too
    except MalformedData as error:
        raise JoinRefused("its answer is malformed: it is no edgekube server of this version") from error
    return answer


def _successful(status: int, data: bytes) -> bytes:
    if status < 300:
        return data
    try:
        message = decode_json(data, _Status).message
    except MalformedData:
        message = data.decode(errors="replace")
    error = ServerAway if status >= 500 or status == 429 else JoinRefused
    raise error(printable(message, 300) or f"HTTP {status}")


def _call(
    server: str, path: str, *, context: ssl.SSLContext, body: bytes = b"", limit: int = MAX_ANSWER_BYTES
) -> tuple[int, bytes]:
    try:
        url = urlsplit(server)
        connection = http.client.HTTPSConnection(
            url.hostname or "", url.port or 6443, timeout=CONNECT_SECONDS, context=context
        )
        with contextlib.ExitStack() as stack:
            stack.callback(connection.close)
            connection.connect()
            connection.sock.settimeout(ANSWER_SECONDS)
            # The socket's own time-out begins anew with every byte.
            timer = threading.Timer(ANSWER_SECONDS, _interrupt, (connection.sock,))
            timer.start()
            stack.callback(timer.cancel)
            connection.request("POST" if body else "GET", path, body, {"Content-Type": "application/json"})
            answer = stack.enter_context(connection.getresponse())
            # Not read(), for which a chunk of negative size has no end.
            data = bytearray(limit)
            return answer.status, bytes(data[: answer.readinto(data)])
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise ServerAway(printable(str(error), 300)) from error


def _interrupt(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)  # Not SSLSocket's, which goes on without TLS.

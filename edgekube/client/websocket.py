"""
Remote commands over a WebSocket: exec and attach (v5.channel.k8s.io, KEP-4006).

One thread reads and writes the connection, because a TLS connection must not be used by two at once;
others hand it their input through a queue. Works wherever `select` knows sockets, Windows included.
"""

import select
import socket
import ssl
from collections import deque
from collections.abc import Iterator, Sequence
from threading import Semaphore

from wsproto import ConnectionType, WSConnection
from wsproto.events import (
    AcceptConnection,
    BytesMessage,
    CloseConnection,
    Event,
    Ping,
    RejectConnection,
    RejectData,
    Request,
)
from wsproto.utilities import RemoteProtocolError

from edgekube.client.errors import Unreachable, error_of
from edgekube.client.rest import PIECE_BYTES, Query, RestClient

STDIN = 0
STDOUT = 1
STDERR = 2
ERROR = 3
RESIZE = 4
CLOSE = 255
PROTOCOLS = ("v5.channel.k8s.io", "v4.channel.k8s.io")
QUEUED_PIECES = 4
"""Pieces of standard input that may wait for the connection."""


class CommandStream:
    """An open remote command: iterate over its output as pairs of channel and bytes."""

    def __init__(self, client: RestClient, path: str, query: Query) -> None:
        self._client = client
        self._socket = client.connect()
        self._protocol = WSConnection(ConnectionType.CLIENT)
        self._out = bytearray()
        self._input: deque[bytes] = deque()
        self._room = Semaphore(QUEUED_PIECES)
        self._wake, self._waker = socket.socketpair()
        self._received: deque[Event] = deque()
        self._half = bytearray()
        self.subprotocol = ""
        try:
            self._socket.settimeout(0)
            self._upgrade(path, query)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection."""
        for each in (self._socket, self._wake, self._waker):
            each.close()

    def write(self, data: bytes) -> None:
        """Send standard input, b"" for its end; for another thread, which waits while much is under way."""
        self._room.acquire()  # noqa: SIM115,RUF100 - given back by the reader
        self.post(bytes((STDIN,)) + data if data else bytes((CLOSE, STDIN)))

    def post(self, message: bytes) -> None:
        """Send a message without waiting; for signal handlers, too."""
        self._input.append(message)
        try:
            self._waker.send(b"\0")
        except OSError:
            return

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        while True:
            while self._received:
                event = self._received.popleft()
                if isinstance(event, CloseConnection):
                    self._out += self._protocol.send(event.response())
                    self._flush()
                    return
                if isinstance(event, Ping):
                    self._out += self._protocol.send(event.response())
                if isinstance(event, BytesMessage):
                    self._half += event.data
                    if event.message_finished and self._half:
                        message = bytes(self._half)
                        self._half = bytearray()
                        yield message[0], message[1:]
            if not self._exchange():
                return

    def _upgrade(self, path: str, query: Query) -> None:
        request = Request(
            host=self._client.authority,
            target=self._client.target(path, query),
            subprotocols=list(PROTOCOLS),
            extra_headers=[(name.encode(), value.encode()) for name, value in self._client.config.headers()],
        )
        self._out += self._protocol.send(request)
        refused = 0
        body = b""
        while True:
            while self._received:
                event = self._received.popleft()
                if isinstance(event, AcceptConnection):
                    self.subprotocol = event.subprotocol or ""
                    return
                if isinstance(event, RejectConnection):
                    refused = event.status_code
                    if not event.has_body:
                        raise error_of(refused, b"")
                if isinstance(event, RejectData):
                    body += event.data
                    if event.body_finished:
                        raise error_of(refused, body)
            if not self._exchange():
                raise error_of(refused, body) if refused else Unreachable("the server closed the connection")

    def _exchange(self) -> bool:
        """Wait for the connection or for input and pass on what there is; return False when the connection ended."""
        pending = isinstance(self._socket, ssl.SSLSocket) and self._socket.pending() > 0
        # Input waits until all before it is sent: the other side decides the pace.
        readers = [self._socket] if self._out else [self._socket, self._wake]
        writers = [self._socket] if self._out else []
        readable, writable, _ = select.select(readers, writers, [], 0 if pending else None)
        if self._wake in readable:
            self._wake.recv(1)
            self._take_input()
        if writable or self._out:
            self._flush()
        return self._receive() if pending or self._socket in readable else True

    def _take_input(self) -> None:
        message = self._input.popleft()
        if message[0] in {STDIN, CLOSE}:
            self._room.release()
        if message[0] != CLOSE or self.subprotocol == PROTOCOLS[0]:
            self._out += self._protocol.send(BytesMessage(data=message))

    def _flush(self) -> None:
        try:
            del self._out[: self._socket.send(self._out)]
        except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError):
            return
        except OSError as error:
            raise self._client.unreachable(error) from error

    def _receive(self) -> bool:
        try:
            data = self._socket.recv(PIECE_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return True
        except OSError as error:
            raise self._client.unreachable(error) from error
        try:
            self._protocol.receive_data(data or None)
        except RemoteProtocolError as error:
            raise Unreachable(f"{self._client.authority}: no WebSocket: {error}") from error
        self._received.extend(self._protocol.events())
        return bool(data)


def query_of(command: Sequence[str], container: str, *, stdin: bool, tty: bool) -> list[tuple[str, str]]:
    """Return the query of a PodExecOptions or PodAttachOptions."""
    flags = {"stdin": stdin, "stdout": True, "stderr": not tty, "tty": tty}
    query = [(name, "true") for name, value in flags.items() if value]
    query += [("command", word) for word in command]
    return query + ([("container", container)] if container else [])

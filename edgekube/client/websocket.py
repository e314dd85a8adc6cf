"""Stream exec, attach and SSH sessions over a WebSocket (v5.channel.k8s.io, KEP-4006).

A single thread reads and writes the connection, because a TLS connection is not thread-safe. Other threads
pass their input through a queue. The code only uses `select` on sockets, so it also works on Windows.
"""

import os
import select
import socket
import ssl
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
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
from edgekube.client.rest import CHUNK_BYTES, Query, RestClient

STDIN = 0
STDOUT = 1
STDERR = 2
ERROR = 3
RESIZE = 4
CLOSE = 255
PROTOCOLS = ("v5.channel.k8s.io", "v4.channel.k8s.io")
INPUT_BYTES = 1 << 15
MAX_QUEUED_CHUNKS = 4
"""The maximum number of standard input chunks that may wait in the queue."""


class CommandStream:
    """An open exec, attach or SSH session. Iterate over it to get pairs of channel number and data."""

    def __init__(self, client: RestClient, path: str, query: Query) -> None:
        self._client = client
        self._socket = client.connect()
        self._protocol = WSConnection(ConnectionType.CLIENT)
        self._out = bytearray()
        self._input: deque[bytes] = deque()
        self._queue_slots = Semaphore(MAX_QUEUED_CHUNKS)
        self._wake, self._waker = socket.socketpair()
        self._received: deque[Event] = deque()
        self._partial_message = bytearray()
        self.subprotocol = ""
        try:
            self._socket.settimeout(0)
            self._upgrade(path, query)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the WebSocket connection of the exec or attach session."""
        for each in (self._socket, self._wake, self._waker):
            each.close()

    def interrupt(self) -> None:
        """Break the connection from another thread, without closing the standard input first."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # The TLS method is not thread-safe.

    def write(self, data: bytes) -> None:
        """Send data to the container's standard input, or close that input if `data` is empty.

        Do not call this from the thread that iterates over the output. The call blocks while the send queue
        is full.
        """
        self._queue_slots.acquire()  # noqa: SIM115,RUF100 - released in _take_input
        self.post(bytes((STDIN,)) + data if data else bytes((CLOSE, STDIN)))

    def write_from(self, descriptor: int) -> None:
        """Send the contents of a file descriptor as standard input, and then close that input.

        Run this in its own thread. A blocking read works for terminals, pipes and files alike.
        """
        data = b"-"
        while data:
            try:
                data = os.read(descriptor, INPUT_BYTES)
            except OSError:
                data = b""
            self.write(data)

    def post(self, message: bytes) -> None:
        """Queue a WebSocket message for sending, without blocking.

        This is safe to call from a signal handler.
        """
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
                    self._partial_message += event.data
                    if event.message_finished and self._partial_message:
                        message = bytes(self._partial_message)
                        self._partial_message = bytearray()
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
                raise (
                    error_of(refused, body)
                    if refused
                    else Unreachable("the server closed the connection during the WebSocket handshake")
                )

    def _exchange(self) -> bool:
        """Wait until the socket or queued input is ready, then send and receive data.

        Return False if the socket has closed.
        """
        pending = isinstance(self._socket, ssl.SSLSocket) and self._socket.pending() > 0
        # Backpressure: do not take more input until all earlier input has been sent.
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
            self._queue_slots.release()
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
            data = self._socket.recv(CHUNK_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return True
        except OSError as error:
            raise self._client.unreachable(error) from error
        try:
            self._protocol.receive_data(data or None)
        except RemoteProtocolError as error:
            raise Unreachable(f"{self._client.authority}: invalid WebSocket data: {error}") from error
        self._received.extend(self._protocol.events())
        return bool(data)


def query_of(command: Sequence[str], container: str, *, stdin: bool, tty: bool) -> list[tuple[str, str]]:
    """Return the query parameters for an exec or attach request.

    Args:
        command: The command and its arguments. It is empty for attach.
        container: The name of the container, or "" for the default container.
        stdin: Whether to stream standard input.
        tty: Whether to allocate a terminal, which merges standard error into standard output.
    """
    flags = {"stdin": stdin, "stdout": True, "stderr": not tty, "tty": tty}
    query = [(name, "true") for name, value in flags.items() if value]
    query += [("command", word) for word in command]
    return query + ([("container", container)] if container else [])

"""Provides an aiomqtt client with workarounds for problems in aiomqtt, paho and uvloop.

- When a connection attempt is canceled, aiomqtt still logs in and keeps the connection open.
- aiomqtt ignores a disconnection that arrives together with the broker's CONNACK.
- paho does not close a socket whose TLS handshake fails.
- If the broker refuses the client's certificate, aiomqtt reports only a timeout. paho logs an error for each
  attempt, and misses the TLS alert if the connection has already been reset.
- When a connection ends, aiomqtt keeps watching the closed socket.
- When a connection ends, aiomqtt also leaves an exception unretrieved.
- aiomqtt treats a PUBACK that refuses a message as a success.
- If a SUBSCRIBE or an UNSUBSCRIBE is canceled, aiomqtt logs a traceback when the response arrives.
- Any publisher can crash or stall subscribers with message properties, which Mosquitto forwards. paho raises
  an exception for some properties and takes quadratic time to parse them.
- paho reads only one message per event loop iteration, so a busy server falls behind until the broker
  disconnects it.
- After a connection reset, uvloop reads the socket once more and then stops watching it. That read may return
  a message instead of the error.
"""

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Iterable
from types import TracebackType
from typing import Any, Literal, Self, cast

import aiomqtt
from aiomqtt.types import SocketOption
from paho.mqtt.client import Client as PahoClient
from paho.mqtt.client import MQTTv5, MQTTv311
from paho.mqtt.enums import MessageType, MQTTErrorCode
from paho.mqtt.properties import VariableByteIntegers

from edgekube.api.edge.reserved_ports import forwarding_seconds
from edgekube.lib.aio import open_in_thread

MAX_PACKET_BYTES = 9 << 20
"""The largest packet that the client accepts.

It must exceed the broker's `max_packet_size`. Mosquitto 2.0.11 counts a message that it drops for its size as
in flight forever, so the client would receive nothing after 100 such messages.
"""
_MAX_CONTROL_BYTES = 4096
_MAX_UNSENT_PACKETS = 20_000
_QOS_BITS = 0b110
_EXACTLY_ONCE = 0b100
READ_SECONDS = 0.005
"""The CPU time that may be spent reading messages in one event loop iteration."""
FIRST_ERROR_CODE = 0x80
"""The lowest reason code that means a failure (MQTT 5.0, section 2.4)."""
_REASONS = {0x87: "Not authorized", 0x90: "Topic name invalid", 0x97: "Quota exceeded"}
_CORKED_PACKETS = 3
_TCP_CLOSE = b"\x07"


class _PropertylessClient(PahoClient):
    """A paho client that reads messages in batches and skips their unused MQTT properties."""

    _opened_socket: socket.socket
    tls_error = ""
    """The last TLS error that a read has raised, such as the broker's alert about a revoked certificate."""
    refusals: dict[str, int]
    """The reason code for each topic whose latest message the broker has refused."""

    def open_socket(self, options: Iterable[SocketOption]) -> socket.socket:
        """Perform the blocking TCP and TLS handshakes. This changes no state and calls no callbacks."""
        sock = self._create_socket_connection()
        try:
            sock.settimeout(self.connect_timeout + forwarding_seconds(self.port))
            if self._ssl_context is not None:
                sock = self._ssl_context.wrap_socket(
                    sock, server_hostname=self._host, do_handshake_on_connect=False
                )
                # An implicit handshake would be skipped if the connection was reset (CVE-2023-40217).
                sock.do_handshake()
            for option in options:
                sock.setsockopt(*option)
        except BaseException:
            sock.close()
            raise
        return sock

    def send_connect(self, sock: socket.socket) -> None:
        """Take ownership of a socket from `open_socket`, and queue the CONNECT packet."""
        self._opened_socket = sock
        self.refusals = {}
        self.reconnect()

    def _create_socket(self) -> socket.socket:
        return self._opened_socket

    def loop_read(self, max_packets: int = 1) -> MQTTErrorCode:  # noqa: ARG002 - paho ignores this argument too
        until = time.thread_time() + READ_SECONDS
        result = MQTTErrorCode.MQTT_ERR_SUCCESS
        while (
            result == MQTTErrorCode.MQTT_ERR_SUCCESS and self._sock is not None and time.thread_time() < until
        ):
            result = self._packet_read()
        return self._loop_rc_handle(result) if result > 0 else MQTTErrorCode.MQTT_ERR_SUCCESS

    def _sock_recv(self, bufsize: int) -> bytes:
        """Read from the socket, and abort the connection if paho would buffer too much data.

        The broker is not trusted, because any host can impersonate it on a connection without TLS.
        """
        command = self._in_packet["command"]
        is_message = command & 0xF0 == MessageType.PUBLISH
        if (
            bufsize > (MAX_PACKET_BYTES if is_message else _MAX_CONTROL_BYTES)
            or (is_message and command & _EXACTLY_ONCE)
            or len(self._out_packet) > _MAX_UNSENT_PACKETS
        ):
            raise ConnectionAbortedError(
                "the MQTT broker exceeded the limits that were negotiated for the connection"
            )
        try:
            return super()._sock_recv(bufsize)
        except ssl.SSLError as error:
            self.tls_error = str(error)
            raise

    def _sock_send(self, buf: bytes | bytearray) -> int:
        try:
            return super()._sock_send(buf)
        except (ssl.SSLError, ConnectionError):
            # The broker may have sent an alert before it reset the connection.
            with contextlib.suppress(OSError):
                self._sock_recv(1)
            raise

    def _handle_publish(self) -> MQTTErrorCode:
        # The packet contains the topic, packet identifier, properties and payload (MQTT 5.0, section 3.3.2).
        packet = self._in_packet["packet"]
        start = 2 + int.from_bytes(packet[:2]) + (2 if self._in_packet["command"] & _QOS_BITS else 0)
        length, digits = VariableByteIntegers.decode(packet[start : start + 4])  # type: ignore[no-untyped-call]  # paho has no types here
        del packet[start : start + digits + length]
        # Without the properties, this is an MQTT 3.1.1 packet, which paho parses in half the time.
        self._protocol = MQTTv311
        try:
            return super()._handle_publish()
        finally:
            self._protocol = MQTTv5

    def _handle_pubackcomp(self, cmd: Literal["PUBACK", "PUBCOMP"]) -> MQTTErrorCode:
        # aiomqtt uses neither the reason code nor the properties, and paho takes longer to build them than to
        # publish a message.
        packet = self._in_packet["packet"]
        number = int.from_bytes(packet[:2])
        if cmd != "PUBACK" or number not in self._out_messages:
            return super()._handle_pubackcomp(cmd)
        topic = self._out_messages[number].topic
        if (code := int.from_bytes(packet[2:3])) >= FIRST_ERROR_CODE:
            self.refusals[topic] = code
        else:
            self.refusals.pop(topic, None)
        return self._do_on_publish(number, None, None)  # type: ignore[arg-type]  # see above

    def _packet_write(self) -> MQTTErrorCode:
        """Send the queued MQTT packets in as few TCP segments as possible.

        Each segment wakes up the broker process.
        """
        sock = self._sock
        if len(self._out_packet) < _CORKED_PACKETS or not isinstance(sock, socket.socket):
            return super()._packet_write()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        try:
            return super()._packet_write()
        finally:
            if sock.fileno() >= 0:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)

    def loop_misc(self) -> MQTTErrorCode:
        """Run paho's periodic checks, and also detect a reset connection. This runs every second."""
        sock = self._sock
        if (
            isinstance(sock, socket.socket)
            and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _TCP_CLOSE
        ):
            return self._loop_rc_handle(MQTTErrorCode.MQTT_ERR_CONN_LOST)
        return super().loop_misc()


class MqttClient(aiomqtt.Client):
    """An MQTT 5 client for one connection to a broker.

    It works around problems in aiomqtt, paho and uvloop, which the module docstring lists.
    """

    async def __aenter__(self) -> Self:
        """Connect to the broker, and close the socket if that fails or is canceled."""
        self._client.__class__ = _PropertylessClient  # aiomqtt cannot be given another client class.
        try:
            await self._connect(cast("_PropertylessClient", self._client))
        except BaseException:
            self._close()
            raise
        return self

    async def _connect(self, client: _PropertylessClient) -> None:
        # aiomqtt also logs in from its thread, which cannot be canceled. Here, the thread only opens the
        # socket. Despite its name, `connect_async` only stores its arguments.
        client.connect_async(
            self._hostname,
            self._port,
            self._keepalive,
            clean_start=self._clean_start,
            properties=self._properties,
        )
        client.disable_logger()
        try:
            client.send_connect(await open_in_thread(lambda: client.open_socket(self._socket_options)))
        except OSError as error:
            raise aiomqtt.MqttError(str(error)) from None
        # `wait_for` would cancel the future, which aiomqtt's callbacks do not expect.
        await asyncio.wait([self._connected], timeout=self.timeout)
        if not self._connected.done():
            raise aiomqtt.MqttError(client.tls_error or "Operation timed out")
        self._connected.result()
        client.enable_logger(self._logger)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        """Disconnect from the broker and close the socket.

        An earlier connection error has already been raised to the callers. It is marked as retrieved, so that
        asyncio does not log it again.
        """
        try:
            await super().__aexit__(exc_type, exc, tb)
        finally:
            self._close()

    def peer_address(self) -> str:
        """Return the broker's IP address, or "" if the connection has ended."""
        sock = self._client.socket()
        with contextlib.suppress(OSError):
            if isinstance(sock, socket.socket):
                return str(sock.getpeername()[0])
        return ""

    def refusal_of(self, topic: str) -> str:
        """Return why the broker has refused the latest acknowledged message to a topic, or ""."""
        code = cast("_PropertylessClient", self._client).refusals.get(topic)
        return _REASONS.get(code, f"Reason code {code:#x}") if code else ""

    def _close(self) -> None:
        # After a missing or malformed response, aiomqtt would keep reading for as long as the broker sends
        # data.
        self._client._sock_close()  # noqa: SLF001 - paho has no public method for this
        for future in (self._connected, self._disconnected):
            if future.done() and not future.cancelled():
                future.exception()

    def _on_subscribe(self, client: PahoClient, userdata: Any, mid: int, *args: Any, **kwargs: Any) -> None:
        if mid in self._pending_subscribes:
            super()._on_subscribe(client, userdata, mid, *args, **kwargs)

    def _on_unsubscribe(self, client: PahoClient, userdata: Any, mid: int, *args: Any, **kwargs: Any) -> None:
        if mid in self._pending_unsubscribes:
            super()._on_unsubscribe(client, userdata, mid, *args, **kwargs)

    def _on_socket_register_write(self, client: PahoClient, userdata: Any, sock: socket.socket) -> None:  # noqa: ARG002 - paho's callback
        """Send the pending MQTT packets in the next event loop iteration.

        Data that does not fit is sent when the socket becomes writable. This method can be called from any
        thread.

        The socket is checked again before it is used, because the broker may have closed the connection by
        then. Without this check, aiomqtt would watch a file descriptor that is closed or belongs to another
        connection.
        """

        def register() -> None:
            if client.socket() is sock:
                self._flush(client)
            if client.socket() is sock and client.want_write():
                try:
                    self._loop.add_writer(sock.fileno(), self._flush, client)
                except RuntimeError:  # uvloop has already released the socket.
                    self._flush(client)

        self._loop.call_soon_threadsafe(register)

    def _flush(self, client: PahoClient) -> None:
        try:
            client.loop_write()
        except OSError as error:
            if not self._disconnected.done():
                self._disconnected.set_exception(error)

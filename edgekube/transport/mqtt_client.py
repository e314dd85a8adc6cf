"""
aiomqtt's client, without five faults.

At a connection's end a closed socket is watched, and an error stays unread. And whoever may publish can end or stall
the subscribers by a message's properties, which mosquitto passes on: paho raises for some, and takes quadratic time.
And it reads one message in each turn of the event loop: a busy hub falls behind until the broker drops it.
uvloop stops watching a socket that was reset after one more read, which may get a message and not the error.
"""

import socket
import time
from types import TracebackType
from typing import Any, Literal, Self

import aiomqtt
from paho.mqtt.client import Client as PahoClient
from paho.mqtt.client import MQTTv5, MQTTv311
from paho.mqtt.enums import MessageType, MQTTErrorCode
from paho.mqtt.properties import VariableByteIntegers

MAX_PACKET_BYTES = 9 << 20
"""
More than our broker takes from anybody (`max_packet_size`).

mosquitto 2.0.11 counts a message that it drops for its size as in flight for ever: after a hundred we would hear nothing.
"""
_MAX_CONTROL_BYTES = 4096
_MAX_UNSENT_PACKETS = 20_000
_QOS_BITS = 0b110
_EXACTLY_ONCE = 0b100
READ_SECONDS = 0.005
"""CPU time for which messages are read in one turn."""
_CORKED_PACKETS = 3
_TCP_CLOSE = b"\x07"


class _PropertylessClient(PahoClient):
    """Reads what has arrived, and drops the properties of messages unread; nothing here uses them."""

    def loop_read(self, max_packets: int = 1) -> MQTTErrorCode:  # noqa: ARG002 - paho ignores it, too
        until = time.thread_time() + READ_SECONDS
        result = MQTTErrorCode.MQTT_ERR_SUCCESS
        while (
            result == MQTTErrorCode.MQTT_ERR_SUCCESS and self._sock is not None and time.thread_time() < until
        ):
            result = self._packet_read()
        return self._loop_rc_handle(result) if result > 0 else MQTTErrorCode.MQTT_ERR_SUCCESS

    def _sock_recv(self, bufsize: int) -> bytes:
        """Read on, unless paho would keep too much: without TLS anybody can be the broker."""
        command = self._in_packet["command"]
        is_message = command & 0xF0 == MessageType.PUBLISH
        if (
            bufsize > (MAX_PACKET_BYTES if is_message else _MAX_CONTROL_BYTES)
            or (is_message and command & _EXACTLY_ONCE)
            or len(self._out_packet) > _MAX_UNSENT_PACKETS
        ):
            raise ConnectionAbortedError("the broker sends more than was agreed")
        return super()._sock_recv(bufsize)

    def _handle_publish(self) -> MQTTErrorCode:
        # Topic, packet identifier, properties, payload (MQTT 5.0, section 3.3.2).
        packet = self._in_packet["packet"]
        start = 2 + int.from_bytes(packet[:2]) + (2 if self._in_packet["command"] & _QOS_BITS else 0)
        length, digits = VariableByteIntegers.decode(packet[start : start + 4])  # type: ignore[no-untyped-call]  # paho has no types here
        del packet[start : start + digits + length]
        # What is left is a packet of MQTT 3.1.1, which paho reads in half the time.
        self._protocol = MQTTv311
        try:
            return super()._handle_publish()
        finally:
            self._protocol = MQTTv5

    def _handle_pubackcomp(self, cmd: Literal["PUBACK", "PUBCOMP"]) -> MQTTErrorCode:
        # aiomqtt reads neither reason nor properties, and making them takes paho longer than a publish.
        number = int.from_bytes(self._in_packet["packet"][:2])
        if cmd != "PUBACK" or number not in self._out_messages:
            return super()._handle_pubackcomp(cmd)
        return self._do_on_publish(number, None, None)  # type: ignore[arg-type]  # see above

    def _packet_write(self) -> MQTTErrorCode:
        """Send what waits in as few TCP segments as can be: each one wakes the broker."""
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
        """Notice a reset connection, too; called every second."""
        sock = self._sock
        if (
            isinstance(sock, socket.socket)
            and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _TCP_CLOSE
        ):
            return self._loop_rc_handle(MQTTErrorCode.MQTT_ERR_CONN_LOST)
        return super().loop_misc()


class MqttClient(aiomqtt.Client):
    """A connection to a broker by MQTT 5."""

    async def __aenter__(self) -> Self:
        """Connect."""
        self._client.__class__ = _PropertylessClient  # aiomqtt makes it, and takes no other.
        try:
            return await super().__aenter__()
        except aiomqtt.MqttError:
            self._close()
            raise

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        """Disconnect. Why the connection was lost before is marked as read: who waits for it has been told."""
        try:
            await super().__aexit__(exc_type, exc, tb)
        finally:
            self._close()

    def _close(self) -> None:
        # After a missing or malformed answer aiomqtt would go on reading, for as long as the broker likes.
        self._client._sock_close()  # noqa: SLF001 - paho has no other way
        if self._disconnected.done() and not self._disconnected.cancelled():
            self._disconnected.exception()

    def _on_socket_register_write(self, client: PahoClient, userdata: Any, sock: socket.socket) -> None:  # noqa: ARG002 - paho's callback
        """
        Write in the loop's next turn, and the rest when the socket takes more; called in any thread.

        The broker may have closed the connection by then: aiomqtt would watch a file descriptor that is closed,
        or another connection's.
        """

        def register() -> None:
            if client.socket() is sock:
                self._flush(client)
            if client.socket() is sock and client.want_write():
                try:
                    self._loop.add_writer(sock.fileno(), self._flush, client)
                except RuntimeError:  # uvloop has given the socket up.
                    self._flush(client)

        self._loop.call_soon_threadsafe(register)

    def _flush(self, client: PahoClient) -> None:
        try:
            client.loop_write()
        except OSError as error:
            if not self._disconnected.done():
                self._disconnected.set_exception(error)

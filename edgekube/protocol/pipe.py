"""Implements a transport between two processes on one machine, over a connected socket.

Each process receives the messages that the other one publishes.
"""

import asyncio
import struct
from collections.abc import Callable
from contextlib import closing, suppress

from edgekube.protocol.base import ConnectionState, Disconnected, Message, QoS
from edgekube.protocol.topics import matches

LENGTHS = struct.Struct(">HI")
"""The header of each message, which contains the lengths of the topic and the payload."""


class PipeTransport:
    """A Transport between two local processes that uses a socket instead of an MQTT broker.

    It carries streams such as logs and exec, and it never reconnects.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._filters: list[tuple[str, Callable[[Message], None]]] = []
        self._state_handlers: list[Callable[[ConnectionState], None]] = []

    async def run(self) -> None:
        """Deliver incoming messages until the other process closes the connection."""
        with closing(self._writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                topic_length, payload_length = LENGTHS.unpack(await self._reader.readexactly(LENGTHS.size))
                data = await self._reader.readexactly(topic_length + payload_length)
                message = Message(data[:topic_length].decode(), data[topic_length:])
                for topic_filter, handler in self._filters:
                    if matches(topic_filter, message.topic):
                        handler(message)
        for notify in self._state_handlers:
            notify(ConnectionState.DISCONNECTED)

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:  # noqa: ARG002 - required by Transport
        """Write a message to the socket without waiting. Stream flow control limits the buffered data.

        Raises:
            Disconnected: The other process has closed the connection.
        """
        if self._writer.is_closing():
            raise Disconnected("the process at the other end of the pipe has exited")
        topic = message.topic.encode()
        self._writer.write(LENGTHS.pack(len(topic), len(message.payload)) + topic + message.payload)

    def subscribe(self, topic_filter: str, handler: Callable[[Message], None]) -> None:
        """Call `handler` for each message whose topic matches `topic_filter`."""
        self._filters.append((topic_filter, handler))

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` when the other process closes the connection."""
        self._state_handlers.append(handler)

    def reconnect(self) -> None:
        """Do nothing, because a local socket is not affected by a change of IP address."""

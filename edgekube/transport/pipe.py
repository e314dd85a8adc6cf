"""Messages between two processes of one machine, over a connected socket: what one publishes, the other gets."""

import asyncio
import struct
from collections.abc import Callable
from contextlib import closing, suppress

from edgekube.transport.base import ConnectionState, Disconnected, Message, QoS
from edgekube.transport.topics import matches

LENGTHS = struct.Struct(">HI")
"""Of topic and payload."""


class PipeTransport:
    """A Transport for streams, without a broker; it connects once only."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._filters: list[tuple[str, Callable[[Message], None]]] = []
        self._state_handlers: list[Callable[[ConnectionState], None]] = []

    async def run(self) -> None:
        """Deliver until the other process ends."""
        with closing(self._writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                topic, payload = LENGTHS.unpack(await self._reader.readexactly(LENGTHS.size))
                data = await self._reader.readexactly(topic + payload)
                message = Message(data[:topic].decode(), data[topic:])
                for topic_filter, handler in self._filters:
                    if matches(topic_filter, message.topic):
                        handler(message)
        for notify in self._state_handlers:
            notify(ConnectionState.DISCONNECTED)

    async def publish(self, message: Message, *, qos: QoS = QoS.AT_LEAST_ONCE) -> None:  # noqa: ARG002 - the port's
        """Send; the streams' credit bounds what waits. Raises Disconnected."""
        if self._writer.is_closing():
            raise Disconnected("the other process has ended")
        topic = message.topic.encode()
        self._writer.write(LENGTHS.pack(len(topic), len(message.payload)) + topic + message.payload)

    def subscribe(self, topic_filter: str, handler: Callable[[Message], None]) -> None:
        """Call `handler` for matching messages."""
        self._filters.append((topic_filter, handler))

    def on_connection_change(self, handler: Callable[[ConnectionState], None]) -> None:
        """Call `handler` when the other process has ended."""
        self._state_handlers.append(handler)

    def reconnect(self) -> None:
        """Do nothing: no address is involved."""

"""Publishes this node's messages to the server, and tracks the MQTT connection state."""

import asyncio
import logging

from edgekube.lib.tasks import gather, time_limit
from edgekube.protocol.base import Disconnected, Message, Transport
from edgekube.protocol.sequence import SequenceSender
from edgekube.protocol.wire import MessageKind

log = logging.getLogger(__name__)

DISCONNECT_TIMEOUT_SECONDS = 2.0


class HubConnection:
    """Sends the agent's messages to the server through an MQTT broker.

    Args:
        transport: The connection to the broker.
        topic: The topic on which the server receives this node's messages.
        epoch: An ID that is unique to this run of the agent.
    """

    def __init__(self, transport: Transport, topic: str, *, epoch: str) -> None:
        self._transport = transport
        self._topic = topic
        self.sequence = SequenceSender(epoch)
        """Numbers all messages of this node."""
        self.connected = asyncio.Event()
        """Set while the agent is connected to a broker. The hub may still be unreachable."""

    async def publish(self, *payloads: bytes) -> None:
        """Publish encoded MQTT messages in order.

        Failures are only logged, because the callers resend their messages.
        """
        # Even a single message gets a task. Otherwise, it could overtake messages with lower sequence
        # numbers whose tasks have not started yet, and the hub would drop those as duplicates.
        await gather(*map(self._publish_one, payloads))

    async def announce_shutdown(self) -> None:
        """Try to send a DISCONNECT message, which lets the server distinguish a shutdown from a crash."""
        if not self.connected.is_set():
            return
        payload = self.sequence.encode(MessageKind.DISCONNECT)
        try:
            async with time_limit(DISCONNECT_TIMEOUT_SECONDS):
                await self._transport.publish(Message(self._topic, payload))
        except (Disconnected, TimeoutError):
            log.info("the MQTT broker is not reachable, so the agent stops without notifying the server")

    async def _publish_one(self, payload: bytes) -> None:
        try:
            await self._transport.publish(Message(self._topic, payload))
        except Disconnected as error:
            log.debug("cannot send a message to the server: %s", error)

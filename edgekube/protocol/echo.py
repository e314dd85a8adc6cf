"""Checks that an MQTT broker delivers messages, by sending one through it to the sender itself."""

import asyncio
import secrets
from contextlib import suppress

from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import Disconnected, Message, QoS, Transport
from edgekube.protocol.topics import Topics

TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 0.5


class BrokerEcho:
    """Tests the broker of the transport that was most recently passed to `attach`."""

    def __init__(self, topics: Topics) -> None:
        self._topic = topics.echo(secrets.token_hex(4))
        self._transport: Transport | None = None
        self._received = asyncio.Event()

    def attach(self, transport: Transport) -> None:
        """Send and receive the test messages on this transport from now on."""
        self._transport = transport
        transport.subscribe(self._topic, lambda _message: self._received.set())

    async def check(self) -> str:
        """Return "" if a message comes back from the broker in time, and otherwise the reason."""
        self._received.clear()
        cause = "the server cannot connect to it"
        with suppress(TimeoutError):
            async with time_limit(TIMEOUT_SECONDS):
                while True:
                    with suppress(Disconnected, TimeoutError):
                        if self._transport is not None:
                            await self._transport.publish(Message(self._topic, b""), qos=QoS.AT_MOST_ONCE)
                            cause = f"a test message did not arrive within {TIMEOUT_SECONDS:.0f} s"
                            async with time_limit(TIMEOUT_SECONDS / 2):
                                await self._received.wait()
                            return ""
                    await asyncio.sleep(RETRY_SECONDS)
        return cause

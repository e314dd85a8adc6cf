"""Detects an unresponsive MQTT broker by comparing it with the other brokers.

This is faster than MQTT keep-alives. The check runs only after a message was sent, so an idle connection
causes no traffic. The client switches only if another broker responds. If the client's own network is slow,
all brokers are delayed equally, and the client does not switch.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from edgekube.lib.aio import cancel_and_wait, race
from edgekube.lib.tasks import time_limit

Address = tuple[str, str, int]
"""The scheme, host and port of a broker."""
RESPONSE_TIMEOUT_SECONDS = 1.5
"""The time that the broker gets at each step of the check: to send any packet, to answer a ping, and to
answer a probe after another broker has done so.
"""
PROBE_TIMEOUT_SECONDS = 5.0
"""The timeout for a probe of the other brokers."""


class BrokerWatch:
    """Monitors a transport's connection, and finds another broker if the current one stops responding."""

    def __init__(self) -> None:
        self._unanswered = asyncio.Event()

    def record_sent(self) -> None:
        """Record that an MQTT message was sent, so that a response from the broker is expected."""
        self._unanswered.set()

    def record_received(self) -> None:
        """Record that a packet has arrived from the broker."""
        self._unanswered.clear()

    async def wait_for_failover(
        self,
        current: Address,
        brokers: Callable[[], Sequence[Address]],
        *,
        ping: Callable[[], Coroutine[Any, Any, None]],
    ) -> Address:
        """Wait until the current broker stops responding, and return another broker that responds.

        Args:
            current: The broker to which the transport is connected.
            brokers: Returns all known brokers.
            ping: Sends a request over the existing connection, and returns when the broker has answered.
        """
        while True:
            await self._unanswered.wait()
            await asyncio.sleep(RESPONSE_TIMEOUT_SECONDS)
            others = [each for each in brokers() if each != current]
            if (
                others
                and self._unanswered.is_set()
                and (found := await race(ping(), _compare(current, others)))
            ):
                return found
            self.record_received()


async def _compare(current: Address, others: Sequence[Address]) -> Address:
    """Probe the MQTT brokers until another broker responds and the current broker does not.

    Return the address of the broker that responded.
    """
    now = asyncio.get_running_loop().time
    pause = RESPONSE_TIMEOUT_SECONDS
    while True:
        await asyncio.sleep(pause)
        pause *= 2
        started = now()
        current_probe = asyncio.create_task(probe(current))
        try:
            with suppress(TimeoutError):
                async with time_limit(PROBE_TIMEOUT_SECONDS):
                    other = await race(*map(probe, others))
                await asyncio.wait((current_probe,), timeout=RESPONSE_TIMEOUT_SECONDS + now() - started)
                if not current_probe.done():
                    return other
        finally:
            await cancel_and_wait(current_probe)


async def probe(address: Address) -> Address:
    """Return the address if the broker responds, and otherwise wait forever.

    The probe connects, closes its own side, and waits for the broker to close the other side. Connecting
    alone would prove nothing, because the kernel also accepts connections for a frozen process.
    """
    with suppress(OSError):
        reader, writer = await asyncio.open_connection(*address[1:])
        try:
            writer.write_eof()
            with suppress(ConnectionResetError):
                await reader.read(1)
            return address
        finally:
            writer.close()
    never: asyncio.Future[Address] = asyncio.Future()
    return await never

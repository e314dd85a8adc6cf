"""
Finds out that a broker has fallen silent while another answers, sooner than keep-alives do.

It looks only after something was sent, so an idle connection costs nothing. A bad link of the client's own
delays all brokers alike, and so is no reason to leave one.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from edgekube.lib.aio import drop, race

Address = tuple[str, str, int]
"""Scheme, host and port."""
PATIENCE_SECONDS = 1.5
"""For each of: any packet, the answer to a ping, and the answer to a new connection after another broker's."""
KNOCK_SECONDS = 5.0


class BrokerWatch:
    """Watches a transport's connection."""

    def __init__(self) -> None:
        self._unanswered = asyncio.Event()

    def note_sent(self) -> None:
        """Note that a message is on its way."""
        self._unanswered.set()

    def note_heard(self) -> None:
        """Note that the broker sent a packet."""
        self._unanswered.clear()

    async def better_broker(
        self,
        own: Address,
        brokers: Callable[[], Sequence[Address]],
        *,
        ping: Callable[[], Coroutine[Any, Any, None]],
    ) -> Address:
        """Return a broker that answers, once `own` does not; `ping` returns when it has answered on the connection."""
        while True:
            self.note_heard()
            await self._unanswered.wait()
            await asyncio.sleep(PATIENCE_SECONDS)
            others = [each for each in brokers() if each != own]
            if others and self._unanswered.is_set() and (found := await race(ping(), _compare(own, others))):
                return found


async def _compare(own: Address, others: Sequence[Address]) -> Address:
    now = asyncio.get_running_loop().time
    pause = PATIENCE_SECONDS
    while True:
        await asyncio.sleep(pause)
        pause *= 2
        began = now()
        own_answer = asyncio.create_task(_knock(own))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(KNOCK_SECONDS):
                    other = await race(*map(_knock, others))
                await asyncio.wait((own_answer,), timeout=PATIENCE_SECONDS + now() - began)
                if not own_answer.done():
                    return other
        finally:
            await drop(own_answer)


async def _knock(address: Address) -> Address:
    """Return if the broker's program closes a connection that we have closed: the kernel accepts one for a frozen program, too."""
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

"""Handles the requests of nodes for the server's time."""

import time

import msgspec

from edgekube.host.board.clock import SystemClock
from edgekube.protocol.wire import ServerTime


class TimeHandler:
    """Reports the server's time and whether its clock is synchronized."""

    def __init__(self, clock: SystemClock) -> None:
        self._clock = clock
        self._started = time.monotonic()

    async def handle(self, _node: str, _body: bytes) -> bytes:
        """Return the current time as an encoded ServerTime message."""
        uptime = time.monotonic() - self._started
        return msgspec.msgpack.encode(ServerTime(self._clock.now(), self._clock.is_synchronized(), uptime))

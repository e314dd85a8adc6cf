"""Answers nodes that ask for the time."""

import time

import msgspec

from edgekube.board.clock import SystemClock
from edgekube.transport.wire import ServerTime


class TimeHandler:
    """Tells what the server's clock says, and how far that can be trusted."""

    def __init__(self, clock: SystemClock) -> None:
        self._clock = clock
        self._started = time.monotonic()

    async def handle(self, _node: str, _body: bytes) -> bytes:
        """Return a ServerTime."""
        uptime = time.monotonic() - self._started
        return msgspec.msgpack.encode(ServerTime(self._clock.now(), self._clock.is_synchronized(), uptime))

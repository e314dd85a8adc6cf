"""
Time synchronization for boards without RTC and NTP: they take the time from their server.

A clock that NTP keeps right is never touched. The last time known to be true is kept on disk, and the clock is never
left or set behind it.
"""

import asyncio
import contextlib
import logging
from pathlib import Path

from edgekube.board.clock import SystemClock
from edgekube.lib.clock import format_time
from edgekube.lib.filesystem.files import write_atomic
from edgekube.node.link import NodeLink
from edgekube.transport.base import Disconnected
from edgekube.transport.wire import ServerTime

log = logging.getLogger(__name__)

TOLERANCE_SECONDS = 2.0
SETTLED_SECONDS = 3600.0
"""A server without NTP that has run for less may have booted with yesterday's time: it sets no clock back."""
CHECK_SECONDS = 900.0
RETRY_SECONDS = 15.0
SAVE_SECONDS = 86400.0
"""Between two writes of the known time."""


def plan(now: float, server: ServerTime, *, round_trip: float, known: float) -> float:
    """Return the seconds to step an unsynchronized clock by, which said `now` when the server's answer came."""
    step = server.seconds + round_trip / 2 - now
    if abs(step) <= TOLERANCE_SECONDS + round_trip or server.seconds < known:
        return 0.0
    return step if step > 0 or server.is_synchronized or server.uptime_seconds >= SETTLED_SECONDS else 0.0


class TimeSync:
    """
    Keeps a board's clock right; `file` holds the last time known to be true (Unix seconds).

    `marker` exists while the clock agrees with a synchronized server, as systemd-timesyncd's does.
    """

    def __init__(self, clock: SystemClock, link: NodeLink, *, file: Path, marker: Path | None = None) -> None:
        self._marker = marker
        self._clock = clock
        self._link = link
        self._file = file
        try:
            self._known = int(file.read_text())
        except (OSError, ValueError):
            self._known = 0

    async def run(self) -> None:
        """Advance the clock to the known time, then follow the server; until cancelled."""
        behind = self._known - self._clock.now()
        if behind > TOLERANCE_SECONDS and not self._clock.is_synchronized():
            self._step(behind, "the last time known to be true")
        while True:
            delay = await self.reconcile()
            await asyncio.sleep(delay)

    async def reconcile(self) -> float:
        """Set the clock if need be, as soon as there is a link; return the seconds until the next check."""
        if self._clock.is_synchronized():
            await self._save(self._clock.now())
            return CHECK_SECONDS
        await self._link.wait_connected()
        loop = asyncio.get_running_loop()
        asked = loop.time()
        try:
            server = await self._link.requests.server_time()
        except Disconnected as error:
            log.debug("the server's time is not known: %s", error)
            return RETRY_SECONDS
        step = plan(self._clock.now(), server, round_trip=loop.time() - asked, known=self._known)
        if step and not self._clock.is_synchronized():
            self._step(step, "the server's time")
        agrees = abs(self._clock.now() - server.seconds) <= 2 * (TOLERANCE_SECONDS + loop.time() - asked)
        self._mark(synchronized=server.is_synchronized and agrees)
        if server.is_synchronized:
            await self._save(server.seconds)
        return CHECK_SECONDS

    def _mark(self, *, synchronized: bool) -> None:
        if self._marker is not None:
            with contextlib.suppress(OSError):
                (self._marker.touch if synchronized else self._marker.unlink)()

    def _step(self, seconds: float, source: str) -> None:
        now = self._clock.now()
        change = f"the clock from {format_time(now)} to {format_time(now + seconds)}, {source}"
        try:
            self._clock.step(seconds)
        except OSError as error:
            log.warning("cannot set %s: %s", change, error.strerror)
        else:
            log.info("set %s", change)

    async def _save(self, true_time: float) -> None:
        # Also an earlier one: should a time server have been wrong once, its time must not bind for ever.
        if abs(true_time - self._known) < SAVE_SECONDS:
            return
        self._known = int(true_time)
        try:
            await asyncio.to_thread(write_atomic, self._file, b"%d\n" % self._known)
        except OSError as error:
            log.warning("cannot save the time in %s: %s", self._file, error.strerror)

"""Sets the clock from the server on nodes that have no real-time clock and no NTP.

A clock that NTP has synchronized is never changed. The last known good time is saved on disk. If the clock is
behind the saved time, the clock is advanced to it. The clock is never set to a time before the saved time.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path

from edgekube.agent.link import NodeLink
from edgekube.host.board.base import has_written
from edgekube.host.board.clock import SystemClock
from edgekube.lib.clock import format_time
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.problems import retry_in
from edgekube.protocol.base import Disconnected
from edgekube.protocol.wire import ServerTime

log = logging.getLogger(__name__)

TOLERANCE_SECONDS = 2.0
SETTLED_SECONDS = 3600.0
"""The uptime that a server without NTP needs before it may set a node's clock back.

A server that has just booted may still have yesterday's time.
"""
CHECK_SECONDS = 900.0
RETRY_SECONDS = 15.0
SAVE_SECONDS = 86400.0
"""The interval between writes of the last known good time while the disk is being written anyway.

After a power cut, the clock is therefore at most this much older than the newest data on the disk.
"""


def plan(now: float, server: ServerTime, *, round_trip: float, known: float) -> float:
    """Return the seconds by which to step an unsynchronized clock, or 0 to leave it unchanged.

    Args:
        now: The node's time when the server's response arrived, in Unix seconds.
        server: The time that the server reported.
        round_trip: The duration of the request, in seconds.
        known: The last known good time, in Unix seconds.
    """
    step = server.seconds + round_trip / 2 - now
    if abs(step) <= TOLERANCE_SECONDS + round_trip or server.seconds < known:
        return 0.0
    return step if step > 0 or server.is_synchronized or server.uptime_seconds >= SETTLED_SECONDS else 0.0


class TimeSync:
    """Keeps the node's clock synchronized with the server.

    Args:
        file: The file that stores the last known good time, in Unix seconds.
        marker: A file that exists while the node's clock matches a server whose own clock is synchronized. It
            works like the marker file of systemd-timesyncd.
        written_bytes: Returns the bytes that were written to the disk of `file` since the boot.
    """

    def __init__(
        self,
        clock: SystemClock,
        link: NodeLink,
        *,
        file: Path,
        marker: Path | None = None,
        written_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._marker = marker
        self._clock = clock
        self._link = link
        self._file = StateFile(file, int)
        self._known = self._file.load() or 0
        self._agrees_with_server = False
        self._written_bytes = written_bytes
        self._last_written_bytes = 0
        self._offset: float | None = None
        """The true time minus the monotonic time, if that is known."""

    def is_trusted(self) -> bool:
        """Return whether NTP has set the clock, or the server has confirmed it since the agent started."""
        return self._agrees_with_server or self._clock.is_synchronized()

    async def run(self) -> None:
        """Advance the clock to the last known good time, then sync it with the server until canceled."""
        behind = self._known - self._clock.now()
        if behind > TOLERANCE_SECONDS and not self._clock.is_synchronized():
            self._step(behind, "the last known good time")
        try:
            while True:
                delay = await self.reconcile()
                await asyncio.sleep(delay)
        finally:
            if self._offset is not None:
                self._write(int(self._offset + asyncio.get_running_loop().time()))

    async def reconcile(self) -> float:
        """Correct the clock if necessary, and return the delay before the next check in seconds.

        If the clock is not synchronized, this waits for a connection to the server.
        """
        if self._clock.is_synchronized():
            await self._save(self._clock.now())
            return CHECK_SECONDS
        await self._link.wait_connected()
        loop = asyncio.get_running_loop()
        requested_at = loop.time()
        try:
            server = await self._link.requests.server_time()
        except Disconnected as error:
            log.debug("cannot get the server's time: %s", error)
            return RETRY_SECONDS
        step = plan(self._clock.now(), server, round_trip=loop.time() - requested_at, known=self._known)
        if step and not self._clock.is_synchronized():
            self._step(step, "the server's time")
        agrees = abs(self._clock.now() - server.seconds) <= 2 * (
            TOLERANCE_SECONDS + loop.time() - requested_at
        )
        self._agrees_with_server = agrees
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
            log.warning("cannot set %s: %s", change, error.strerror, extra=retry_in(CHECK_SECONDS))
        else:
            log.info("set %s", change)

    async def _save(self, true_time: float) -> None:
        self._offset = true_time - asyncio.get_running_loop().time()
        before = self._last_written_bytes
        with contextlib.suppress(OSError):
            self._last_written_bytes = await asyncio.to_thread(self._written_bytes)
        # Save earlier times too. Otherwise, one wrong time from a time server would apply permanently.
        is_wanted = true_time < self._known or has_written(before, self._last_written_bytes)
        if is_wanted and abs(true_time - self._known) >= SAVE_SECONDS:
            self._known = int(true_time)
            await asyncio.to_thread(self._write, self._known)

    def _write(self, seconds: int) -> None:
        try:
            self._file.save(seconds)
        except OSError as error:
            log.warning("cannot save the time in %s: %s", self._file.path, error.strerror)

"""The audit log's backend: a file of JSON lines, rotated by size, written in batches by a thread."""

import asyncio
import logging
import time
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path

from edgekube.lib.rate_limit import TokenBucket

log = logging.getLogger(__name__)

QUEUE_LIMIT = 10_000
"""Events that may wait to be written; what comes then is lost, and counted."""
BATCH_SECONDS = 0.2
"""Seconds in which events gather to be written together."""
ANONYMOUS_SHARE = 10
"""One in so many bytes of the log may be about requests without valid credentials."""
ANONYMOUS_EVENTS_PER_SECOND = 2.0
ANONYMOUS_BURST = 500
"""More would wear a card out; they are lost, and counted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogFile:
    """The log file and its rotated predecessors, `path.1` being the youngest."""

    path: Path
    size: int = 100 << 20
    """Bytes after which it is turned over."""
    kept: int = 10

    def append(self, data: bytes) -> None:
        """Write; raises OSError."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        if self.path.exists() and self.path.stat().st_size + len(data) > self.size:
            self._turn()
        with self.path.open("ab") as file:
            if file.tell() == 0:
                self.path.chmod(0o600)
            file.write(data)

    def _turn(self) -> None:
        for number in range(self.kept, 0, -1):
            younger = self._old(number - 1) if number > 1 else self.path
            if younger.exists():
                younger.replace(self._old(number))
        if self.kept == 0:
            self.path.unlink()

    def _old(self, number: int) -> Path:
        return self.path.with_name(f"{self.path.name}.{number}")


class LogBackend:
    """
    Buffers lines and writes them off the event loop.

    Strangers cannot turn the log over: beyond their share, their lines go to `<path>.anonymous`, which turns by itself.
    """

    def __init__(self, file: LogFile) -> None:
        self._file = file
        self._lines: deque[bytes] = deque()
        self._overflow_file = replace(
            file, path=Path(f"{file.path}.anonymous"), size=file.size // ANONYMOUS_SHARE, kept=1
        )
        self._overflow: deque[bytes] = deque(maxlen=ANONYMOUS_BURST)
        self._anonymous_rate = TokenBucket(ANONYMOUS_EVENTS_PER_SECOND, ANONYMOUS_BURST)
        self._anonymous_bytes = 0
        """Written to the log, and not yet made up for by users' lines."""
        self._some = asyncio.Event()
        self.lost = 0

    def put(self, line: bytes) -> None:
        """Buffer a line; never waits."""
        self._anonymous_bytes = max(0, self._anonymous_bytes - len(line) // ANONYMOUS_SHARE)
        self._queue(line)

    def put_anonymous(self, line: bytes) -> None:
        """Buffer a line about a request without valid credentials; never waits."""
        if not self._anonymous_rate.take(time.monotonic()):
            self.lost += 1
        elif self._anonymous_bytes + len(line) <= self._file.size // ANONYMOUS_SHARE:
            self._anonymous_bytes += len(line)
            self._queue(line)
        else:
            self._overflow.append(line)
            self._some.set()

    def _queue(self, line: bytes) -> None:
        if len(self._lines) >= QUEUE_LIMIT:
            self.lost += 1
            return
        self._lines.append(line)
        self._some.set()

    async def run(self) -> None:
        """Write until cancelled; what is buffered then is written first."""
        try:
            while True:
                await self._some.wait()
                await asyncio.sleep(BATCH_SECONDS)
                await asyncio.to_thread(self._write)
        finally:
            self._write()

    def _write(self) -> None:
        """Write what waits; a full disk loses lines, never requests."""
        self._some.clear()
        self._flush(self._lines, self._file)
        self._flush(self._overflow, self._overflow_file)

    def _flush(self, queue: deque[bytes], file: LogFile) -> None:
        lines = []
        while queue:
            lines.append(queue.popleft())
        if not lines:
            return
        try:
            file.append(b"\n".join(lines) + b"\n")
        except OSError as error:
            self.lost += len(lines)
            log.warning("audit log: dropped %d events: %s", len(lines), error)

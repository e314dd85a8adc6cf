"""Writes container logs in the CRI log format.

Each line has the form `<RFC3339Nano> stdout|stderr F|P <text>`, as defined in the Kubernetes CRI logging KEP.
"""

import os
import time
import weakref
from collections.abc import Callable
from pathlib import Path

STREAMS = {1: b"stdout", 2: b"stderr"}


def timestamp(seconds: float) -> bytes:
    """Format seconds since the epoch as an RFC 3339 time in UTC with nine decimal places."""
    whole_seconds = int(seconds)
    nanoseconds = int((seconds - whole_seconds) * 1e9)
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(whole_seconds)).encode() + b".%09dZ" % nanoseconds


class CriLogWriter:
    """Appends log records to a file. Call `reopen` after log rotation has renamed the file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor, self._close = _open(path, self)

    def write(self, channel: int, data: bytes, now: float) -> None:
        """Append container output. Complete lines are tagged F and a partial line is tagged P.

        Args:
            channel: 1 for stdout or 2 for stderr.
            data: The output, which may contain several lines.
            now: The timestamp of the records, in seconds since the epoch.
        """
        records = bytearray()
        *complete_lines, partial_line = data.split(b"\n")
        for tag, line in [
            *((b"F", line) for line in complete_lines),
            *([(b"P", partial_line)] if partial_line else []),
        ]:
            records += b"%s %s %s %s\n" % (timestamp(now), STREAMS[channel], tag, line)
        os.write(self._descriptor, records)

    def reopen(self) -> None:
        """Close the log file and open its path again."""
        self._close()
        self._descriptor, self._close = _open(self._path, self)

    def close(self) -> None:
        """Close the file. This is safe to call twice, and also happens on garbage collection."""
        self._close()


def _open(path: Path, owner: CriLogWriter) -> tuple[int, Callable[[], object]]:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    return descriptor, weakref.finalize(owner, os.close, descriptor)

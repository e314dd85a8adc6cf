"""Show on standard error that a long operation is still running, and how far it has come.

A terminal gets one line that is redrawn and finally erased. A pipe or a log file gets a new line at long
intervals. A short operation prints nothing, and standard output is never affected.
"""

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Self

from edgekube.cli.terminal import escape_controls
from edgekube.lib.formats.duration import format_age

TERMINAL_INTERVAL_SECONDS = 0.5
LOG_INTERVAL_SECONDS = 10.0
ERASE_LINE = "\r\x1b[K"


def poll(seconds: float, *, interval: float) -> Iterator[None]:
    """Yield at once, and then after each `interval` until `seconds` have passed."""
    deadline = time.monotonic() + seconds
    yield
    while time.monotonic() < deadline:
        time.sleep(interval)
        yield


class Progress:
    """A context manager that reports an activity, such as "Saving the snapshot", while its block runs.

    Inside the block, use the `print` method instead of the built-in function.
    """

    def __init__(self, activity: str) -> None:
        self._activity = activity
        self._detail = ""
        self._stream = sys.stderr
        self._is_terminal = self._stream.isatty() and os.environ.get("TERM") != "dumb"
        self._is_drawn = False
        self._started_at = time.monotonic()
        self._lock = threading.Lock()
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._report_until_finished, name="progress", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._finished.set()
        self._thread.join()
        self._erase()

    def update(self, detail: str) -> None:
        """Set the text that follows the activity, such as "3 of 10 nodes"."""
        self._detail = detail

    def print(self, text: str) -> None:
        """Print a line on standard output without mixing it with the progress line."""
        with self._lock:
            self._erase()
            print(text, flush=True)

    def _report_until_finished(self) -> None:
        interval = TERMINAL_INTERVAL_SECONDS if self._is_terminal else LOG_INTERVAL_SECONDS
        while not self._finished.wait(interval):
            with self._lock:
                self._draw()

    def _draw(self) -> None:
        text = escape_controls(f"{self._activity}: {self._detail}" if self._detail else self._activity)
        elapsed = f" [{format_age(time.monotonic() - self._started_at)} elapsed]"
        if self._is_terminal:
            # A line that wraps could not be erased. Some terminals report a width of 0.
            width = 80
            with suppress(OSError):
                width = os.get_terminal_size(self._stream.fileno()).columns or width
            self._write(ERASE_LINE + text[: max(0, width - len(elapsed) - 1)] + elapsed)
            self._is_drawn = True
        else:
            self._write(f"{text}{elapsed}\n")

    def _erase(self) -> None:
        if self._is_drawn:
            self._write(ERASE_LINE)
            self._is_drawn = False

    def _write(self, text: str) -> None:
        # A closed terminal or SSH connection must not interrupt the operation.
        with suppress(OSError):
            self._stream.write(text)
            self._stream.flush()

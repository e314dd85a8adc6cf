"""Wait for a long operation, and show on standard error how far it has come.

Every wait for the API server uses `poll`, so that it continues while the server restarts.

A terminal gets one line that is redrawn and finally erased. A pipe or a log file gets a new line at long
intervals. A short operation prints nothing, and standard output is never affected.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Self, TypeVar

from edgekube.cli.terminal import escape_controls
from edgekube.client.errors import OUTAGE_ERRORS
from edgekube.lib.formats.duration import format_age

TERMINAL_INTERVAL_SECONDS = 0.5
LOG_INTERVAL_SECONDS = 10.0
ERASE_LINE = "\r\x1b[K"
T = TypeVar("T")


class Attempt:
    """A context manager for one round of `poll`. An outage of the server ends its block without an error.

    Attributes:
        outage: The error that has ended the block, or None.
    """

    def __init__(self, tolerated: tuple[type[Exception], ...]) -> None:
        self._tolerated = tolerated
        self.outage: Exception | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, self._tolerated):
            self.outage = error
        return self.outage is not None


def poll(
    seconds: float,
    *,
    interval: float,
    note: str = "",
    announce: bool = False,
    tolerated: tuple[type[Exception], ...] = OUTAGE_ERRORS,
) -> Iterator[Attempt]:
    """Yield an attempt at once, and then after each `interval` until `seconds` have passed.

    Send the requests inside `with attempt:`. If the last attempt has failed, the loop raises its error. The
    code after the loop therefore runs only if the server has shown that the awaited event did not happen.

    Args:
        note: The text to print after that error, such as "The settings are saved."
        announce: Whether to print a line when an outage begins. Use it if the wait has no `Progress`.
        tolerated: The errors that count as an outage.
    """
    deadline = time.monotonic() + seconds
    was_down = False
    while True:
        attempt = Attempt(tolerated)
        yield attempt
        if time.monotonic() >= deadline:
            break
        if announce and attempt.outage and not was_down:
            print("Waiting for the server, which is unavailable.", file=sys.stderr, flush=True)
        was_down = attempt.outage is not None
        time.sleep(interval)
    if attempt.outage is not None:
        if note:
            attempt.outage.add_note(note)
        raise attempt.outage


def retry_during_outage(
    function: Callable[[], T], seconds: float, *, interval: float, note: str = "", announce: bool = False
) -> T:
    """Return the result of the first call that no outage interrupts. The other arguments are for `poll`."""
    for attempt in poll(seconds, interval=interval, note=note, announce=announce):
        with attempt:
            return function()
    raise AssertionError("poll raises the error of its last attempt")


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

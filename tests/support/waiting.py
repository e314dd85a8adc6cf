"""Wait for a condition by polling it: `until` in async code, and `eventually` in blocking code."""

import asyncio
import inspect
import os
import time

import pytest

MIN_PAUSE_SECONDS = 0.1
MAX_PAUSE_SECONDS = 1.0
SLOWDOWN = int(os.environ.get("EMULATION_SLOWDOWN", "1"))
"""The factor for timeouts and limits of CPU time. A suite that emulates the CPU sets it."""


async def until(condition, what="", *, seconds=20, interval=0.005):
    """
    Call `condition` until it returns a true value, and return that value.

    This function uses only the event loop's clock, so it also works in virtual time.

    Args:
        condition: A plain or async function without arguments.
        what: A description of the condition for the error message. The default is its source location.
        seconds: The timeout. None means that there is no timeout.
        interval: The number of seconds between two calls.

    Raises:
        TimeoutError: The condition did not become true in time.

    """
    result = None
    try:
        async with asyncio.timeout(seconds) as timeout:
            while True:
                returned = condition()
                result = await returned if inspect.isawaitable(returned) else returned
                if result:
                    return result
                await asyncio.sleep(interval)
    except TimeoutError as error:
        if not timeout.expired():
            raise  # The condition raised this error itself.
        raise TimeoutError(_timeout_message(condition, what, seconds, result)) from error


def eventually(condition, what="", seconds=60.0, *, interval=None):
    """Block until `condition` returns a true value, and return that value. Fail the test on timeout.

    The arguments are those of `until`, except that the condition must not be async and the timeout cannot be
    None. Without `interval`, the pauses grow with the length of the wait, because many conditions start
    a program.
    """
    started_at = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - started_at
        if waited > seconds:
            pytest.fail(_timeout_message(condition, what, seconds, result))
        growing_pause = min(MIN_PAUSE_SECONDS + waited / 4, MAX_PAUSE_SECONDS)
        time.sleep(growing_pause if interval is None else interval)
    return result


def _timeout_message(condition, what, seconds, result):
    if not what:
        code = getattr(condition, "__code__", None)
        what = f"{code.co_name} at {code.co_filename}:{code.co_firstlineno}" if code else repr(condition)
    return f"timed out after {seconds:g} s waiting for: {what} (last result: {result!r})"

"""Remembers the pauses that registries request with the Retry-After header (RFC 9110, section 10.2.3)."""

import asyncio
from collections.abc import Hashable, Mapping
from email.utils import parsedate_to_datetime

MAX_PAUSE_SECONDS = 3600.0
"""The longest pause that is honored, so that one wrong header cannot stop pulls permanently."""
MAX_PAUSES = 64


class RateLimits:
    """The current pauses of all pulls on a node. A key identifies the requests to which a pause applies."""

    def __init__(self) -> None:
        self._pauses: dict[Hashable, tuple[float, str]] = {}

    def pause(self, key: Hashable, seconds: float, *, reason: str) -> None:
        """Start a pause. If there are too many, the oldest one is forgotten."""
        self._pauses.pop(key, None)
        self._pauses[key] = (asyncio.get_running_loop().time() + seconds, reason)
        if len(self._pauses) > MAX_PAUSES:
            del self._pauses[next(iter(self._pauses))]

    def remaining(self, key: Hashable) -> tuple[float, str]:
        """Return the seconds until a pause ends and its reason. The seconds are zero if there is no pause."""
        end, reason = self._pauses.get(key, (0.0, ""))
        return max(0.0, end - asyncio.get_running_loop().time()), reason


def retry_after_seconds(headers: Mapping[str, str]) -> float:
    """Return the pause that a response requests, or zero if it requests none.

    A date is compared with the response's Date header, because the board's clock may be wrong.
    """
    value = headers.get("retry-after", "")
    try:
        if value.isdecimal():
            seconds = float(value)
        else:
            seconds = (parsedate_to_datetime(value) - parsedate_to_datetime(headers["date"])).total_seconds()
    except (KeyError, ValueError, TypeError, OverflowError):
        return 0.0
    return min(max(seconds, 0.0), MAX_PAUSE_SECONDS)

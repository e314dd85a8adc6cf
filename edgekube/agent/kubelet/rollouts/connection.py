"""Checks whether the node can reach the server before, during and after a trial."""

import asyncio
import math
from collections.abc import Awaitable, Callable

from edgekube.agent.kubelet.rollouts.plan import Connection

INTERVAL_SECONDS = 10.0
"""The time between two checks, unless a decision is waiting for one."""
MIN_INTERVAL_SECONDS = 1.0
MAX_GAP_SECONDS = 60.0
"""After this time without a check, the earlier results no longer count."""


class ConnectionChecks:
    """Sends requests to the server, but only while a switch needs the results.

    Args:
        reaches_server: Returns whether the server responds. It must have a timeout of its own.
        on_result: Is called after each check.
    """

    def __init__(self, reaches_server: Callable[[], Awaitable[bool]], on_result: Callable[[], None]) -> None:
        self._reaches_server = reaches_server
        self._on_result = on_result
        self._is_due = asyncio.Event()
        self._is_up = False
        # These are the monotonic times at which checks began, because a response proves nothing about later.
        self._checked_at = -math.inf
        self._reached_at = -math.inf
        self._changed_at = -math.inf

    def observe(self, now: float, *, is_urgent: bool) -> Connection:
        """Return the state of the connection, and start another check if the last one is too old."""
        age = now - self._checked_at
        if age >= (MIN_INTERVAL_SECONDS if is_urgent and self._is_up else INTERVAL_SECONDS):
            self._is_due.set()
        if age > MAX_GAP_SECONDS:
            return Connection()
        duration = now - self._changed_at
        return Connection(
            response_age=now - self._reached_at,
            up_seconds=duration if self._is_up else None,
            down_seconds=0.0 if self._is_up else self._checked_at - self._changed_at,
        )

    async def run(self) -> None:
        """Perform the checks that `observe` starts, until the task is canceled."""
        while True:
            await self._is_due.wait()
            started = asyncio.get_running_loop().time()
            is_up = await self._reaches_server()
            if is_up != self._is_up or started - self._checked_at > MAX_GAP_SECONDS:
                self._changed_at = started
            if is_up:
                self._reached_at = started
            self._is_up = is_up
            self._checked_at = started
            self._is_due.clear()
            self._on_result()

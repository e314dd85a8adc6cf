"""Runs a helper program only while it is in use."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Generic, TypeVar

from edgekube.lib.aio import Signal
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import Problems
from edgekube.lib.process.restarts import ProgramSupervisor

T = TypeVar("T")
Offer = Callable[[T], Coroutine[Any, Any, None]]
"""Makes the connection to a helper available to its users, and returns when the helper is idle."""


class HelperUnavailable(EdgekubeError):
    """A helper program cannot be started, or it has exited."""


class OnDemand(Generic[T]):
    """Starts a helper for its first user, and stops it after `idle_seconds` without a user.

    Args:
        name: The name of the program in messages.
        serve: Starts the helper, passes the connection to its argument, and stops the helper when that call
            returns. It raises an EdgekubeError if the helper fails.
        reports_failures: Whether repeated failures become a problem. Otherwise, the users must report them.
    """

    def __init__(
        self,
        name: str,
        serve: Callable[[Offer[T]], Awaitable[None]],
        *,
        idle_seconds: float,
        reports_failures: bool = True,
    ) -> None:
        self._supervisor = ProgramSupervisor(name, problems=None if reports_failures else Problems())
        self._serve = serve
        self._idle_seconds = idle_seconds
        self._changed = Signal()
        self._connection: T | None = None
        self._active_users = 0
        self._finished_users = 0
        self._failure: EdgekubeError | None = None

    @asynccontextmanager
    async def use(self) -> AsyncIterator[T]:
        """Yield the connection to the helper. This works only while `run` is running.

        Raises:
            HelperUnavailable: The helper cannot be started.
        """
        self._active_users += 1
        self._changed.notify()
        try:
            earlier = self._failure
            await self._changed.until(lambda: self._connection is not None or self._failure is not earlier)
            if self._connection is None:
                raise HelperUnavailable(str(self._failure))
            yield self._connection
        finally:
            self._active_users -= 1
            self._finished_users += 1

    async def run(self) -> None:
        """Run the helper whenever it is needed, until canceled."""
        await self._supervisor.run(self._run_when_needed)

    async def _run_when_needed(self) -> None:
        await self._changed.until(lambda: self._active_users > 0)
        try:
            await self._serve(self._offer)
        except EdgekubeError as error:
            self._failure = error
            self._changed.notify()
            raise

    async def _offer(self, connection: T) -> None:
        self._supervisor.mark_ready()
        self._connection = connection
        self._changed.notify()
        try:
            finished = None
            while self._active_users or finished != self._finished_users:
                finished = self._finished_users
                await asyncio.sleep(self._idle_seconds)
        finally:
            self._connection = None

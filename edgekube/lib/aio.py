"""Doing one thing until something else happens, or what may never end."""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Generic, TypeVar

log = logging.getLogger(__name__)

RESTART_SECONDS = 5.0
T = TypeVar("T")
Loop = Callable[[], Coroutine[Any, Any, None]]


async def unless(event: asyncio.Event, work: Coroutine[Any, Any, T]) -> tuple[T | None, bool]:
    """Do `work` until `event` is set; return (its result, True), or (None, False) when it was dropped."""
    task = asyncio.create_task(work)
    bell = asyncio.create_task(event.wait())
    try:
        await asyncio.wait((task, bell), return_when=asyncio.FIRST_COMPLETED)
        return (task.result(), True) if task.done() else (None, False)
    finally:
        await drop(task, bell)


async def drop(*tasks: "asyncio.Task[Any]") -> None:
    """Cancel tasks and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def keep_running(loop: Loop, name: str) -> None:
    """Run a loop that serves all, and start it again when an error ends it: one object must not stop a program."""
    while True:
        try:
            return await loop()
        except Exception:
            log.exception("%s: starting again in %.0f s", name, RESTART_SECONDS)
        await asyncio.sleep(RESTART_SECONDS)


class DaemonThreads:
    """
    Runs calls that may never return, as on a disk that has died, each in a daemon thread of its own.

    The kernel lets nobody end such a thread: a pool would run out of them, and wait for them at the end.
    """

    def __init__(self, *, limit: int) -> None:
        self._limit = limit
        self._hanging: dict[str, int] = {}
        """How many calls have been given up and have not returned, by key."""

    async def run(self, key: str, work: Callable[[], T], *, patience: float | None) -> T:
        """
        Return what `work` returns, or raise what it raises.

        Raises TimeoutError after `patience` seconds (None: never), and at once while a call of that key
        hangs that was given up, or `limit` others do.
        """
        if key in self._hanging or len(self._hanging) >= self._limit:
            raise TimeoutError
        done: Future[T] = Future()
        done.set_running_or_notify_cancel()

        def call() -> None:
            try:
                result = work()
            except BaseException as error:  # noqa: BLE001 - raised where it is waited for
                done.set_exception(error)
            else:
                done.set_result(result)

        threading.Thread(target=call, name=f"call {key}", daemon=True).start()
        try:
            async with asyncio.timeout(patience):
                return await asyncio.wrap_future(done)
        finally:
            if not done.done():
                self._hanging[key] = self._hanging.get(key, 0) + 1
                done.add_done_callback(lambda _: self._returned(key))

    def _returned(self, key: str) -> None:
        self._hanging[key] -= 1
        if not self._hanging[key]:
            del self._hanging[key]


async def race(*works: Coroutine[Any, Any, T]) -> T:
    """Return or raise what the first to end does; the others are cancelled, and have ended by then."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first = next(task for task in tasks if task.done())
        if first.cancelled():
            # Passed on, it would end the caller without a word.
            raise RuntimeError(f"{first.get_coro()} was cancelled from within")
        return first.result()
    finally:
        await drop(*tasks)


class Signal:
    """Wakes those who wait for a condition: asyncio.Condition without the lock."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Have all who wait test their conditions again."""
        self._event.set()
        self._event.clear()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Return as soon as `condition` holds."""
        while not condition():
            await self._event.wait()

    async def until_changed(self, read: Callable[[], object], value: object) -> None:
        """Return as soon as `read` returns something else than `value`."""
        await self.until(lambda: read() != value)


class SharedCall(Generic[T]):
    """
    One call at a time for many callers: each gets the result of a call that began after it asked.

    An error goes to all who wait, so that nobody waits for two time-outs.
    """

    def __init__(self, call: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._call = call
        self._task: asyncio.Task[T] | None = None
        self._has_begun = False

    async def __call__(self) -> T:
        """Return the result."""
        if self._task is not None and self._has_begun and not self._task.done():
            await asyncio.shield(self._task)
        if self._task is None or self._task.done():
            self._has_begun = False
            self._task = asyncio.create_task(self._run())
            # Its callers may all be gone by then.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._task)

    async def cancel(self) -> None:
        """End the call under way."""
        if self._task is not None:
            await drop(self._task)

    async def _run(self) -> T:
        self._has_begun = True
        return await self._call()


def abort(transport: asyncio.WriteTransport) -> None:
    """End a connection at once; harmless for a TLS one that was closed twice, where Debian 12's Python 3.11.2 raises."""
    with contextlib.suppress(AttributeError):
        transport.abort()

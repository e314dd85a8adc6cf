"""asyncio helpers to cancel work on an event, race tasks and share calls.

A failed task refers to its exception, whose traceback refers to the function that has awaited the task. The
helpers delete their variables for tasks before they raise, so that this does not form a reference cycle.
"""

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from typing import Any, Generic, Protocol, TypeVar

from edgekube.lib.tasks import gather_outcomes, time_limit

POLL_CPU_SHARE = 0.05
MAX_POLL_STRETCH = 20

T = TypeVar("T")
Loop = Callable[[], Coroutine[Any, Any, None]]


class _Closable(Protocol):
    def close(self) -> None: ...


ClosableT = TypeVar("ClosableT", bound=_Closable)


async def run_until_event(event: asyncio.Event, work: Coroutine[Any, Any, T]) -> tuple[T | None, bool]:
    """Run `work`, and cancel it if `event` is set first.

    Returns:
        (result, True) if `work` finished, or (None, False) if it was canceled.
    """
    task = asyncio.create_task(work)
    event_task = asyncio.create_task(event.wait())
    try:
        await asyncio.wait((task, event_task), return_when=asyncio.FIRST_COMPLETED)
        return (task.result(), True) if task.done() else (None, False)
    finally:
        await cancel_and_wait(task, event_task)
        del task


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait at most `seconds` for an event, and return whether it is set. None means no limit."""
    with contextlib.suppress(TimeoutError):
        async with time_limit(seconds):
            await event.wait()
    return event.is_set()


async def poll_until(condition: Callable[[], bool], seconds: float) -> None:
    """Check `condition` every `seconds` until it is true, or less often if the checks are expensive.

    On a slow CPU, the checks would otherwise starve the job that they supervise. The pauses grow up to
    MAX_POLL_STRETCH times, so that the checks use only POLL_CPU_SHARE of a core.
    """
    clock = asyncio.get_running_loop().time
    while True:
        started_at = clock()
        cpu_before = time.thread_time()
        if condition():
            return
        # A check takes no time on a simulated clock, whose runs must be repeatable.
        cost = min(time.thread_time() - cpu_before, clock() - started_at)
        await asyncio.sleep(min(max(seconds, cost / POLL_CPU_SHARE), seconds * MAX_POLL_STRETCH))


async def wait_until_readable(sock: socket.socket) -> None:
    """Wait until a socket has data, or a connection to accept."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)


async def cancel_and_wait(*tasks: "asyncio.Task[Any]") -> None:
    """Cancel tasks and wait until they have finished."""
    for task in tasks:
        task.cancel()
    await gather_outcomes(*tasks)


async def open_in_thread(
    open_resource: Callable[[], ClosableT], executor: Executor | None = None
) -> ClosableT:
    """Open a file or a socket in a worker thread, and close it again if the caller is canceled meanwhile.

    A thread cannot be canceled. With `asyncio.to_thread`, it would open a resource that has no owner.

    Args:
        open_resource: A blocking function that returns the resource.
        executor: The thread pool to use, or None for the event loop's default pool.
    """
    opened: Future[ClosableT] = Future()

    def call() -> ClosableT:
        opened.set_result(open_resource())
        return opened.result()

    try:
        return await asyncio.get_running_loop().run_in_executor(executor, call)
    except asyncio.CancelledError:
        opened.add_done_callback(lambda _: opened.result().close())
        raise


async def finish_in_thread(work: Callable[[], T]) -> T:
    """Call `work` in a thread. A cancellation waits for it, because the next step may use the same files."""
    future = asyncio.get_running_loop().run_in_executor(None, work)
    try:
        return await asyncio.shield(future)
    finally:
        while not future.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if not future.cancelled():
            future.exception()  # After a cancellation, asyncio would log the error as never retrieved.


class DaemonThreads:
    """Runs blocking calls that may hang forever, such as I/O on a failed disk, in daemon threads.

    A hung thread cannot be killed. A thread pool would run out of threads, and would wait for them when the
    process exits.
    """

    def __init__(self, *, limit: int) -> None:
        self._limit = limit
        self._hanging: dict[str, int] = {}
        """The number of abandoned calls that have not returned yet, by key."""

    async def run(self, key: str, work: Callable[[], T], *, timeout_seconds: float | None) -> T:
        """Call `work` in a new daemon thread, and return its result or raise its exception.

        Args:
            key: Identifies the resource that the call uses, such as a path.
            timeout_seconds: How long to wait before the call is abandoned, or None to wait forever.

        Raises:
            TimeoutError: The call timed out. It is raised immediately if an abandoned call with the same key
                is still hanging, or if calls for `limit` keys are hanging.
        """
        if key in self._hanging or len(self._hanging) >= self._limit:
            raise TimeoutError
        done: Future[T] = Future()
        done.set_running_or_notify_cancel()

        def call(outcome: Future[T]) -> None:
            try:
                outcome.set_result(work())
            except BaseException as error:  # noqa: BLE001 - the waiting task raises it again
                outcome.set_exception(error)
                del outcome

        threading.Thread(target=call, args=(done,), name=f"call {key}", daemon=True).start()
        try:
            async with time_limit(timeout_seconds):
                return await asyncio.wrap_future(done)
        finally:
            if not done.done():
                self._hanging[key] = self._hanging.get(key, 0) + 1
                done.add_done_callback(lambda _: self._on_hanging_call_returned(key))
            del done

    def _on_hanging_call_returned(self, key: str) -> None:
        self._hanging[key] -= 1
        if not self._hanging[key]:
            del self._hanging[key]


async def race(*coroutines: Coroutine[Any, Any, T]) -> T:
    """Run coroutines concurrently, and return the result of the first one to finish.

    If that coroutine raises an exception, the exception is propagated. The other coroutines are canceled and
    awaited before this function returns.
    """
    tasks = [asyncio.create_task(work) for work in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first = [task.done() for task in tasks].index(True)
        if tasks[first].cancelled():
            # Propagating CancelledError would stop the caller silently.
            raise RuntimeError(f"{tasks[first].get_coro()} was canceled unexpectedly")
        return tasks[first].result()
    finally:
        await cancel_and_wait(*tasks)
        del tasks


class Signal:
    """Wakes tasks that wait for a condition, like asyncio.Condition without the lock."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Make all waiting tasks check their conditions again."""
        self._event.set()
        self._event.clear()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition()` is true. It is checked now and after each `notify`."""
        while not condition():
            await self._event.wait()

    async def until_changed(self, read: Callable[[], object], value: object) -> None:
        """Wait until `read()` returns something other than `value`."""
        await self.until(lambda: read() != value)


class SharedCall(Generic[T]):
    """Shares one call of an async function between concurrent callers.

    Only one call runs at a time. Callers that arrive during a call wait for it to end, and then share the
    next call, so that their result is not stale. If the running call raises an exception, these callers
    receive it too, so that no caller has to wait for two timeouts in a row.
    """

    def __init__(self, call: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._call = call
        self._task: asyncio.Task[T] | None = None
        self._has_started = False

    async def __call__(self) -> T:
        """Run the shared function, and return its result. Concurrent callers share one run.

        If a run has already started, wait for it to end, and return the result of the next run. If the
        earlier run fails, raise its exception instead.
        """
        if self._task is not None and self._has_started and not self._task.done():
            await asyncio.shield(self._task)
        if self._task is None or self._task.done():
            self._has_started = False
            self._task = asyncio.create_task(self._run())
            # Retrieve the exception, because all callers may have been canceled by then.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._task)

    async def cancel(self) -> None:
        """Cancel the call in progress, if there is one."""
        if self._task is not None:
            await cancel_and_wait(self._task)

    async def _run(self) -> T:
        self._has_started = True
        return await self._call()


def abort(transport: asyncio.WriteTransport) -> None:
    """Close a connection immediately.

    Python 3.11.2 on Debian 12 raises AttributeError for a TLS connection that was closed twice. That error is
    ignored.
    """
    with contextlib.suppress(AttributeError):
        transport.abort()

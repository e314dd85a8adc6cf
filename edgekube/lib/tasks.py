"""Task groups and timeouts that neither lose nor invent a cancellation.

Lint rules require these instead of asyncio's own, which can end a loop silently or keep it from stopping:

- If a task fails while its `asyncio.TaskGroup` waits at the end of the block, the parent task stays marked as
  canceled. If the parent is canceled at that moment, the cancellation is lost. Python 3.13 fixes both.
- In a task that is marked as canceled, `asyncio.timeout` raises CancelledError instead of TimeoutError. This
  includes all cleanup after a real cancellation. Python 3.11.3 fixes it, but Debian 12 has 3.11.2.
- In every version, `asyncio.TaskGroup` ignores a task that ends with CancelledError, and `asyncio.gather`
  loses a cancellation if a task fails at the same time.

Use a TaskGroup for work that finishes. For loops, use `edgekube.lib.supervisor`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Coroutine
from types import TracebackType
from typing import Any, Self, TypeVar

log = logging.getLogger(__name__)

T = TypeVar("T")


class UnexpectedCancellation(RuntimeError):
    """A task was canceled by something other than its group."""


def current_task() -> asyncio.Task[Any]:
    """Return the task that calls this function."""
    task = asyncio.current_task()
    assert task is not None
    return task


class TaskGroup:
    """Runs tasks during an `async with` block, and waits for them at its end.

    As in `asyncio.TaskGroup`, the first failure cancels the block and the other tasks, and the errors are
    raised as an ExceptionGroup. There are two differences. A canceled task counts as failed, unless the
    group's `cancel` or `stop` has canceled it. If the parent task is canceled from outside, the block always
    raises CancelledError, and simultaneous errors are only logged.

    A group can be entered again after its block has ended.
    """

    def __init__(self) -> None:
        self._parent: asyncio.Task[Any] | None = None
        self._expected_cancellations = 0
        """The parent's pending cancellations that are older than the block, or that this group has caused."""
        self._tasks: dict[asyncio.Task[Any], bool] = {}
        """The unfinished tasks. The value is whether this group has canceled the task."""
        self._errors: list[BaseException] = []
        self._finished: asyncio.Future[None] | None = None
        self._is_in_block = False
        self._has_canceled_block = False
        self._is_aborting = False

    async def __aenter__(self) -> Self:
        self._parent = current_task()
        self._expected_cancellations = self._parent.cancelling()
        self._is_in_block = True
        self._has_canceled_block = False
        self._is_aborting = False
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._parent is not None
        self._is_in_block = False
        if self._has_canceled_block:
            self._parent.uncancel()
            self._expected_cancellations -= 1
        if error is not None:
            self._abort()
        if isinstance(error, Exception):
            self._errors.append(error)
        try:
            await self._wait_for_tasks()
            if not isinstance(error, Exception | asyncio.CancelledError | None):
                return  # SystemExit, KeyboardInterrupt and GeneratorExit propagate unchanged.
            if self._is_parent_canceled():
                for each in self._errors:
                    log.info("%s failed while it was stopping: %r", self._parent.get_name(), each)
                raise asyncio.CancelledError
            if self._errors:
                raise BaseExceptionGroup("unhandled errors in a TaskGroup", self._errors) from None
        finally:
            # The traceback refers to this group, so these references would form cycles.
            self._parent = None
            self._errors = []

    def create_task(self, work: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
        """Start a task. If the group is stopping, the task is canceled before it runs.

        Raises:
            RuntimeError: The group has not been entered, or has finished.
        """
        if self._parent is None:
            work.close()
            raise RuntimeError("the task group is not running")
        task = asyncio.create_task(work, name=name)
        self._tasks[task] = False
        task.add_done_callback(self._on_task_done)
        if self._is_aborting:
            self.cancel(task)
        return task

    def cancel(self, *tasks: asyncio.Task[Any]) -> None:
        """Cancel tasks of this group without waiting for them. Tasks that have finished are ignored."""
        for task in tasks:
            if task in self._tasks:
                self._tasks[task] = True
                task.cancel()

    async def stop(self, *tasks: asyncio.Task[Any]) -> None:
        """Cancel tasks of this group, and wait until they have finished."""
        self.cancel(*tasks)
        if tasks:
            await asyncio.wait(tasks)

    def is_stopping(self, task: asyncio.Task[Any]) -> bool:
        """Return whether this group has canceled `task`."""
        return self._tasks.get(task, True)

    def _is_parent_canceled(self) -> bool:
        return self._parent is not None and self._parent.cancelling() > self._expected_cancellations

    async def _wait_for_tasks(self) -> None:
        while self._tasks:
            self._finished = asyncio.get_running_loop().create_future()
            try:
                await self._finished
            except asyncio.CancelledError:
                if not self._is_parent_canceled():
                    # The cancellation was requested before the block began, and is only delivered now.
                    self._expected_cancellations -= 1
                self._abort()

    def _abort(self) -> None:
        if not self._is_aborting:
            self._is_aborting = True
            self.cancel(*self._tasks)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        try:
            # This also makes a canceled task drop its CancelledError, whose frames may refer to the task.
            if (error := task.exception()) is not None:
                self._fail(error)
        except asyncio.CancelledError:
            if not self.is_stopping(task):
                self._fail(UnexpectedCancellation(f"the task {task.get_name()} was canceled unexpectedly"))
        del self._tasks[task]
        if not self._tasks and self._finished is not None and not self._finished.done():
            self._finished.set_result(None)

    def _fail(self, error: BaseException) -> None:
        self._errors.append(error)
        if self._parent is not None and self._is_in_block and not self._is_aborting:
            self._has_canceled_block = True
            self._expected_cancellations += 1
            self._parent.cancel()
        self._abort()


async def gather_outcomes(*work: Awaitable[T]) -> list[T | BaseException]:
    """Run awaitables concurrently, and return the result or the exception of each."""
    return await asyncio.gather(*work, return_exceptions=True)


async def gather(*work: Awaitable[T]) -> list[T]:
    """Run awaitables concurrently, and return their results.

    The first exception is raised unchanged. Unlike in a TaskGroup, the other awaitables then keep running.
    """
    earlier_cancellations = current_task().cancelling()
    try:
        return await asyncio.gather(*work)
    except Exception as error:
        if current_task().cancelling() > earlier_cancellations:
            raise asyncio.CancelledError from error
        raise


class _TimeLimit:
    __slots__ = ("_earlier_cancellations", "_timeout")

    def __init__(self, timeout: asyncio.Timeout) -> None:
        self._timeout = timeout
        self._earlier_cancellations = 0

    def expired(self) -> bool:
        return self._timeout.expired()

    async def __aenter__(self) -> asyncio.Timeout:
        self._earlier_cancellations = current_task().cancelling()
        return await self._timeout.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._timeout.__aexit__(kind, error, traceback)
        if (
            kind is asyncio.CancelledError
            and self.expired()
            and current_task().cancelling() <= self._earlier_cancellations
        ):
            raise TimeoutError from error


def time_limit(seconds: float | None) -> _TimeLimit:
    """Raise TimeoutError if an `async with` block lasts longer than `seconds`. None means no limit."""
    return _TimeLimit(asyncio.timeout(seconds))


def time_limit_at(deadline: float | None) -> _TimeLimit:
    """Raise TimeoutError if an `async with` block lasts beyond `deadline` on the event loop's clock."""
    return _TimeLimit(asyncio.timeout_at(deadline))

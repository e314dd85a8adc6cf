"""Keeps the long-lived loops of a process running, and reports those that fail.

The server and the agent each pass one list of components to `supervise`, as a controller-runtime manager
starts its Runnables. A component with several loops calls `supervise` again, and one whose loops come and go
uses a `LoopGroup`. The loops thus form a tree, with the process's `Supervisor` at its root.

A loop that raises an exception, returns or is canceled by anything but its group is started again. Its `run`
function must therefore work when it is called a second time, and must resume the work that it had accepted.
It must not subscribe to a cache again, because a subscription lasts as long as its cache.
"""

import asyncio
import enum
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import KW_ONLY, dataclass
from typing import Protocol

from edgekube.lib.errors import FatalError, leaf_exceptions, public_description, release_frames
from edgekube.lib.problems import EXPECTED, Problem, Problems
from edgekube.lib.tasks import TaskGroup, UnexpectedCancellation, current_task

log = logging.getLogger(__name__)

REASON = "LoopFailed"
FIRST_DELAY_SECONDS = 1.0
MAX_DELAY_SECONDS = 15.0
"""The delay before a restart doubles with each consecutive failure, up to this limit."""
STABLE_SECONDS = 60.0
"""A failure is reported until the loop has run for this long again."""
MAX_STABLE_SECONDS = 3600.0
"""A loop that fails repeatedly must last twice as long as its previous run, if that is below this limit."""
MAX_CAUSE_LENGTH = 300


class Runnable(Protocol):
    """A loop that runs until it is canceled, like `Runnable` in controller-runtime."""

    @property
    def name(self) -> str:
        """The name of the loop in the log and in `edgekube status`."""
        ...

    @property
    def run(self) -> Callable[[], Awaitable[object]]:
        """The function that runs the loop."""
        ...


class Restart(enum.Enum):
    """The policy for restarting a component that has ended."""

    ALWAYS = enum.auto()
    """The component is a loop. Every end is a failure, after which it starts again."""
    ON_FAILURE = enum.auto()
    """The component may return when its work is done. After any other end, it starts again."""
    WITH_PARENT = enum.auto()
    """The loop cannot restart alone, for example because it shares a connection with the rest of its group.

    Every end makes the group raise an ExceptionGroup.
    """


@dataclass(frozen=True, slots=True)
class Component:
    """A Runnable that is made from a function.

    Attributes:
        after: Returns when the component may start. It is also awaited before each restart.
    """

    name: str
    run: Callable[[], Awaitable[object]]
    _: KW_ONLY
    restart: Restart = Restart.ALWAYS
    after: Callable[[], Awaitable[object]] | None = None


class UnexpectedReturn(RuntimeError):
    """A loop that should run until it is canceled has returned."""


@dataclass(slots=True, eq=False, kw_only=True)
class SupervisedLoop:
    """The state of one component. `path` is its name after those of its parents, such as "kubelet/probes"."""

    path: str
    task: asyncio.Task[None]
    starts: int = 0


class Supervisor:
    """Lists the loops of one server or agent, and reports their failures as one problem."""

    def __init__(self, problems: Problems) -> None:
        self.problems = problems
        self._loops: dict[SupervisedLoop, None] = {}
        self._failures: dict[SupervisedLoop, str] = {}

    @property
    def loops(self) -> tuple[SupervisedLoop, ...]:
        """The loops that are running or are waiting for their restart, oldest first."""
        return tuple(self._loops)

    @contextmanager
    def supervising(self) -> Iterator[None]:
        """Take charge of the loops that this task and its descendants start during a `with` block."""
        token = _PARENT.set((self, ""))
        try:
            yield
        finally:
            _PARENT.reset(token)

    async def keep_running(self, component: Component, path: str, *, group: TaskGroup) -> None:
        """Run a component in the current task of `group`, and restart it as its policy requires."""
        _PARENT.set((self, f"{path}/"))
        loop = SupervisedLoop(path=path, task=current_task())
        self._loops[loop] = None
        clock = asyncio.get_running_loop()
        delay = 0.0
        recovery: asyncio.TimerHandle | None = None
        try:
            while True:
                began = clock.time()
                cause = await _run_once(component, loop, delay=delay, group=group)
                if cause is None:
                    return
                stable_seconds = STABLE_SECONDS
                if recovery is not None:
                    recovery.cancel()
                    stable_seconds = _stable_seconds(clock.time() - began)
                delay = min(2 * delay, MAX_DELAY_SECONDS) if loop in self._failures else FIRST_DELAY_SECONDS
                # The first cause stays, because each change of a problem's text is a write to the store.
                self._failures.setdefault(loop, cause)
                self._publish()
                recovery = clock.call_later(delay + stable_seconds, self._forget_failure, loop)
        finally:
            if recovery is not None:
                recovery.cancel()
            self._forget_failure(loop)
            del self._loops[loop]

    def _forget_failure(self, loop: SupervisedLoop) -> None:
        if self._failures.pop(loop, None) is not None:
            self._publish()

    def _publish(self) -> None:
        if not self._failures:
            self.problems.clear(REASON)
            return
        loop, cause = next(iter(self._failures.items()))
        subject = f"The background task {loop.path}"
        if len(self._failures) > 1:
            subject = f"Several background tasks have failed. The first one, {loop.path},"
        message = f"{subject} had to be restarted: {cause}"
        self.problems.report(Problem(reason=REASON, message=message))


_PARENT: ContextVar[tuple[Supervisor, str]] = ContextVar("supervisor")
"""The supervisor of the current task, and the prefix for the paths of its loops. New tasks inherit it."""


def current_problems() -> Problems:
    """Return the problems of the current task's supervisor. Without a supervisor, they are only logged."""
    parent = _PARENT.get(None)
    return parent[0].problems if parent else Problems()


class LoopGroup(TaskGroup):
    """A task group whose loops can be started and stopped at any time, such as one for each pod.

    Create it in the `async with` statement, so that it finds the supervisor of the current task. Without a
    supervisor, failures are only logged.
    """

    def __init__(self) -> None:
        super().__init__()
        self._supervisor, self._prefix = _PARENT.get((Supervisor(Problems()), ""))

    def start(self, runnable: Runnable) -> asyncio.Task[None]:
        """Start a supervised loop. To stop it, pass the returned task to `cancel`."""
        component = runnable if isinstance(runnable, Component) else Component(runnable.name, runnable.run)
        path = self._prefix + component.name
        return self.create_task(self._supervisor.keep_running(component, path, group=self), name=path)


async def supervise(*runnables: Runnable) -> None:
    """Start loops in the given order, and keep them running until canceled.

    This function only returns if all of them have the policy ON_FAILURE and have finished.

    Raises:
        ExceptionGroup: A loop has raised a FatalError, or a loop with the policy WITH_PARENT has ended.
    """
    async with LoopGroup() as group:
        for runnable in runnables:
            group.start(runnable)


def _stable_seconds(previous_run_seconds: float) -> float:
    """Return how long a loop must run after a repeated failure, so that a periodic fault stays reported."""
    doubled = 2 * previous_run_seconds
    return doubled if STABLE_SECONDS < doubled <= MAX_STABLE_SECONDS else STABLE_SECONDS


async def _run_once(
    component: Component, loop: SupervisedLoop, *, delay: float, group: TaskGroup
) -> str | None:
    """Run a component after `delay` seconds. Return why it must restart, or None if it must not."""
    try:
        try:
            if delay:
                await asyncio.sleep(delay)
            if component.after is not None:
                await component.after()
            loop.starts += 1
            await component.run()
        except asyncio.CancelledError as error:
            if group.is_stopping(loop.task):
                raise
            raise UnexpectedCancellation(f"{loop.path} was canceled") from error
        if component.restart is not Restart.ON_FAILURE and not group.is_stopping(loop.task):
            raise UnexpectedReturn(f"{loop.path} returned")  # noqa: TRY301 - handled like any other failure
    except Exception as error:
        if component.restart is Restart.WITH_PARENT or _is_fatal(error):
            raise
        log.exception("%s failed", loop.path, extra=EXPECTED)
        cause = public_description(error)[:MAX_CAUSE_LENGTH]
        release_frames(error)
        if not group.is_stopping(loop.task):
            while loop.task.cancelling():
                loop.task.uncancel()
            return cause
    return None


def _is_fatal(error: Exception) -> bool:
    return any(isinstance(each, FatalError) for each in leaf_exceptions(error))

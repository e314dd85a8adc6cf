"""Shares slots for long jobs between owners, such as namespaces, without interrupting any job."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from weakref import WeakValueDictionary

from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import current_problems

CHECK_SECONDS = 15.0
MAX_NAMED_JOBS = 3
MOVING_QUEUE_FACTOR = 4
"""The factor by which a job may wait longer while the jobs ahead of it keep starting."""


class FairQueue:
    """Serves owners in round-robin order. One owner cannot occupy all slots, however long its jobs take.

    Args:
        limit: The number of jobs that may run at a time, which must exceed `per_owner`. None means no limit.
        per_owner: The number of jobs of one owner that may run at a time.
        exclusive_seconds: How long a running job delays the start of the next one. Short jobs therefore
            never overlap, which saves memory.
    """

    def __init__(self, *, limit: int | None = None, per_owner: int = 1, exclusive_seconds: float = 0) -> None:
        self._per_owner = per_owner
        self._exclusive_seconds = exclusive_seconds
        self._owners: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._slots = asyncio.Semaphore(limit) if limit else contextlib.nullcontext()
        self._exclusive = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def slot(self, owner: str) -> AsyncIterator[None]:
        """Wait until a job may start. The job counts as running until the context exits."""
        # An owner's further jobs wait at its own semaphore, so they enter the shared queue behind all others.
        async with self._owners.setdefault(owner, asyncio.Semaphore(self._per_owner)), self._slots:
            with contextlib.ExitStack() as held:
                if self._exclusive_seconds:
                    await self._exclusive.acquire()
                    held.callback(self._exclusive.release)
                    timer = asyncio.get_running_loop().call_later(self._exclusive_seconds, held.close)
                    held.callback(timer.cancel)
                yield


@dataclass(frozen=True, slots=True, kw_only=True)
class _Job:
    owner: str
    name: str
    since: float
    """The time at which the job began to wait, or to run."""


def _plan_message(
    waiting: Collection[_Job], running: Collection[_Job], *, now: float, grace_seconds: float
) -> str:
    """Describe the jobs that have waited too long, or return "". Owners that have no slot come first."""
    owners = {each.owner for each in running}
    sentences = []
    for job in sorted(waiting, key=lambda each: each.owner in owners):
        ahead = [each for each in running if each.owner == job.owner] or running
        is_stuck = now - max(each.since for each in (job, *ahead)) >= grace_seconds
        if ahead and (is_stuck or now - job.since >= MOVING_QUEUE_FACTOR * grace_seconds):
            sentences.append(f"{job.name} waits for {' and '.join(each.name for each in ahead)}.")
    return " ".join(sentences[:MAX_NAMED_JOBS])


class ReportingQueue:
    """Reports one problem for the jobs that wait too long in a queue, because several owners can fill it.

    Args:
        reason: The reason of the problem, which goes to the supervisor of the task that creates this object.
        grace_seconds: How long a job may wait for the same running jobs.
    """

    def __init__(self, queue: FairQueue, *, reason: str, grace_seconds: float) -> None:
        self._queue = queue
        self._reason = reason
        self._grace_seconds = grace_seconds
        self._problems = current_problems()
        self._waiting: dict[object, _Job] = {}
        self._running: dict[object, _Job] = {}
        self._timer: asyncio.TimerHandle | None = None

    @contextlib.asynccontextmanager
    async def slot(self, owner: str, name: str) -> AsyncIterator[None]:
        """Like `FairQueue.slot`. The problem's message refers to the job as `name`."""
        loop = asyncio.get_running_loop()
        key = object()
        self._waiting[key] = _Job(owner=owner, name=name, since=loop.time())
        self._timer = self._timer or loop.call_later(CHECK_SECONDS, self._check)
        try:
            async with self._queue.slot(owner):
                del self._waiting[key]
                self._running[key] = _Job(owner=owner, name=name, since=loop.time())
                yield
        finally:
            self._waiting.pop(key, None)
            self._running.pop(key, None)
            if self._timer and not self._waiting:
                self._timer.cancel()
                self._check()

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CHECK_SECONDS, self._check) if self._waiting else None
        message = _plan_message(
            self._waiting.values(), self._running.values(), now=loop.time(), grace_seconds=self._grace_seconds
        )
        self._problems.update(
            str(id(self)), [Problem(reason=self._reason, message=message)] if message else ()
        )

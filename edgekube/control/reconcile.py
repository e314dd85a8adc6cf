"""
Controller: a work queue, workers and retries around a `reconcile` function (as in controller-runtime).

Reconciling is level-based: `reconcile` gets the key of an object that may need work, never what happened to it.
It reads the whole state from its caches, decides, writes, and returns.
"""

import asyncio
import logging
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from edgekube.api.errors import Conflict, Invalid, StatusError
from edgekube.api.resource import Object
from edgekube.client.base import Unreachable
from edgekube.control.object_cache import Lister
from edgekube.control.queue import WorkQueue
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

K = TypeVar("K", bound=Hashable)
K_contra = TypeVar("K_contra", bound=Hashable, contravariant=True)
T = TypeVar("T", bound=Object)

MAX_PROMPT_OBJECTS = 100
GATHER_SECONDS_PER_OBJECT = 0.001
MAX_GATHER_SECONDS = 1.0
"""So a key takes about 1 % of a core for a thousand objects, however fast they change."""


class TerminalError(EdgekubeError):
    """An error that retrying cannot mend until the object changes (controller-runtime: TerminalError)."""


class Reconciler(Protocol[K_contra]):
    """The logic of one controller."""

    async def reconcile(self, key: K_contra) -> float | None:
        """Bring the actual state nearer to the object's spec; return seconds until the next try (RequeueAfter), or None."""
        ...


@dataclass(slots=True)
class Controller(Generic[K]):
    """Run a reconciler over a queue with `workers` tasks."""

    name: str
    reconciler: Reconciler[K]
    workers: int = 1
    queue: WorkQueue[K] = field(default_factory=WorkQueue)
    backoff: Backoff[K] = field(default_factory=Backoff)
    _synced: list[asyncio.Event] = field(default_factory=list)

    def watch(
        self, reader: Lister[T], keys: Callable[[T], Iterable[K]], *, size: Callable[[K], int] | None = None
    ) -> None:
        """Queue `keys(object)` for the old and the new form of every object that changes; see `gather` for `size`."""
        add = self.queue.add if size is None else lambda key: self.gather(key, size(key))

        def enqueue(old: T | None, new: T | None) -> None:
            for form in (old, new):
                if form is not None:
                    for key in keys(form):
                        add(key)

        reader.subscribe(enqueue)
        self.wait_for(reader)

    def gather(self, key: K, size: int) -> None:
        """Queue a key whose reconcile reads `size` objects: the more, the longer it waits for further changes."""
        if size <= MAX_PROMPT_OBJECTS:
            self.queue.add(key)
        else:
            self.queue.add_within(key, min(size * GATHER_SECONDS_PER_OBJECT, MAX_GATHER_SECONDS))

    def wait_for(self, reader: Lister[T]) -> None:
        """Reconcile nothing before a cache has synced."""
        self._synced.append(reader.synced)

    async def run(self) -> None:
        """Wait until the caches have synced, then reconcile until cancelled."""
        for synced in self._synced:
            await synced.wait()
        stopped = asyncio.Event()
        # The workers share a budget, because a reconciler may finish without ever suspending.
        budget = TimeBudget()
        async with asyncio.TaskGroup() as group:
            for number in range(self.workers):
                group.create_task(self._work(stopped, budget), name=f"{self.name}-{number}")
            try:
                await stopped.wait()
            finally:
                stopped.set()

    async def _work(self, stopped: asyncio.Event, budget: TimeBudget) -> None:
        # Cancellation alone is not enough: a reconciler's TaskGroup loses it if one of its tasks fails just then.
        while not stopped.is_set():
            key = await self.queue.get()
            try:
                await budget.checkpoint()
                await self._reconcile(key)
            finally:
                self.queue.done(key)

    async def _reconcile(self, key: K) -> None:
        try:
            again = await self.reconciler.reconcile(key)
        except (TerminalError, Invalid) as error:
            # Retrying soon cannot help; a change of the object will queue it again. Looked at
            # again late all the same, since what forbade it may not be an object we watch.
            log.error("%s: %s: not retrying: %s", self.name, key, error)  # noqa: TRY400 - expected, no traceback
            self.backoff.forget(key)
            self.queue.add_after(key, 300)
        except Conflict:
            # Somebody was faster; the watch will bring the newer version.
            self.queue.add_after(key, self.backoff.next(key))
        except (StatusError, Unreachable) as error:
            # Forbidden too: what forbade it (a quota, a ServiceAccount not made yet) often passes.
            log.warning("%s: %s: %s", self.name, key, error)
            self.queue.add_after(key, self.backoff.next(key))
        except Exception:
            # The one place that may catch everything: one bad object must not stop the others.
            log.exception("%s: %s failed", self.name, key)
            self.queue.add_after(key, self.backoff.next(key))
        else:
            self.backoff.forget(key)
            if again is not None:
                self.queue.add_after(key, again)

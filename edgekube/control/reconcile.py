"""Run a `reconcile` function with a work queue, workers and retries, like controller-runtime.

Reconciliation is level-based. `reconcile` receives the key of an object that may need work, never the event
that changed it. It reads the current state from its caches, computes the changes, writes them and returns.
"""

import asyncio
import logging
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from edgekube.api.errors import Conflict, Invalid, Quarantined, StatusError, is_rejection
from edgekube.api.resource import Object
from edgekube.client.base import Unreachable
from edgekube.control.object_cache import Lister
from edgekube.control.queue import WorkQueue
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import EXPECTED, expected_if
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

K = TypeVar("K", bound=Hashable)
K_contra = TypeVar("K_contra", bound=Hashable, contravariant=True)
T = TypeVar("T", bound=Object)

QUARANTINE_RETRY_SECONDS = 10.0
MAX_UNBATCHED_OBJECTS = 100
BATCH_SECONDS_PER_OBJECT = 0.001
MAX_BATCH_SECONDS = 1.0
"""The longest batching delay.

With these delays, a key that covers a thousand objects uses about 1% of a core, however fast they change.
"""


class TerminalError(EdgekubeError):
    """An error that a retry cannot fix until the object changes, as in controller-runtime."""


class Reconciler(Protocol[K_contra]):
    """The interface that a controller implements to reconcile objects by key."""

    async def reconcile(self, key: K_contra) -> float | None:
        """Move the actual state of one object toward its desired state.

        Returns:
            The seconds until the key is reconciled again (RequeueAfter), or None to wait for the next change.
        """
        ...


@dataclass(slots=True)
class Controller(Generic[K]):
    """A control loop that runs a reconciler on the keys of a queue, with `workers` tasks."""

    name: str
    reconciler: Reconciler[K]
    workers: int = 1
    queue: WorkQueue[K] = field(default_factory=WorkQueue)
    backoff: Backoff[K] = field(default_factory=Backoff)
    _synced: list[asyncio.Event] = field(default_factory=list)

    def watch(
        self, reader: Lister[T], keys: Callable[[T], Iterable[K]], *, size: Callable[[K], int] | None = None
    ) -> None:
        """Enqueue keys whenever an object in a cache changes.

        The controller also waits for this cache to sync before it starts.

        Args:
            reader: The cache to watch.
            keys: Returns the keys to reconcile for an object. It is called for both the old and the new
                version of the object.
            size: Returns how many objects must be read to reconcile a key. If it is set, `add_batched` delays
                keys with more objects for longer, so that more changes are handled together.
        """
        add = self.queue.add if size is None else lambda key: self.add_batched(key, size(key))

        def enqueue(old: T | None, new: T | None) -> None:
            for version in (old, new):
                if version is not None:
                    for key in keys(version):
                        add(key)

        reader.subscribe(enqueue)
        self.wait_for(reader)

    def add_batched(self, key: K, size: int) -> None:
        """Enqueue a key after a delay, so that one reconcile can handle several changes.

        `size` is the number of objects that reconciling the key reads. A larger size gives a longer delay.
        There is no delay if `size` is at most `MAX_UNBATCHED_OBJECTS`.
        """
        if size <= MAX_UNBATCHED_OBJECTS:
            self.queue.add(key)
        else:
            self.queue.add_within(key, min(size * BATCH_SECONDS_PER_OBJECT, MAX_BATCH_SECONDS))

    def wait_for(self, reader: Lister[T]) -> None:
        """Delay the controller's workers until the given informer cache has synced."""
        self._synced.append(reader.synced)

    async def run(self) -> None:
        """Wait until the caches have synced, then reconcile until canceled."""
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
        # Cancellation alone is not enough. A reconciler's TaskGroup swallows it if one of its tasks fails at
        # that moment.
        while not stopped.is_set():
            key = await self.queue.get()
            try:
                await budget.checkpoint()
                await self._reconcile(key)
            finally:
                self.queue.done(key)

    async def _reconcile(self, key: K) -> None:
        try:
            requeue_after = await self.reconciler.reconcile(key)
        except (TerminalError, Invalid) as error:
            # An early retry cannot help, and a change to the object enqueues it again. Still retry after a
            # long delay, because the cause may not be an object that this controller watches.
            log.error("%s: %s: not retrying: %s", self.name, key, error, extra=EXPECTED)  # noqa: TRY400
            self.backoff.forget(key)
            self.queue.add_after(key, 300)
        except Quarantined as error:
            # The server reports the quarantine itself. Its end causes no event if the object is deleted.
            log.debug("%s: %s: %s", self.name, key, error)
            self.queue.add_after(key, QUARANTINE_RETRY_SECONDS)
        except Conflict:
            # Another client changed the object first. The watch will deliver the newer version.
            self.queue.add_after(key, self.backoff.next(key))
        except (StatusError, Unreachable) as error:
            # Also retry Forbidden. Its cause, such as a quota or a missing ServiceAccount, is often
            # temporary.
            log.warning("%s: %s: %s", self.name, key, error, extra=expected_if(is_rejection(error)))
            self.queue.add_after(key, self.backoff.next(key))
        except Exception:
            # Catch every exception here, so that one bad object does not stop the controller.
            log.exception("%s: reconciling %s failed", self.name, key)
            self.queue.add_after(key, self.backoff.next(key))
        else:
            self.backoff.forget(key)
            if requeue_after is not None:
                self.queue.add_after(key, requeue_after)

"""Run a `reconcile` function with a work queue, workers and retries, like controller-runtime.

Reconciliation is level-based. `reconcile` receives the key of an object that may need work, never the event
that changed it. It reads the current state from its caches, computes the changes, writes them and returns.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, Protocol, TypeVar

from edgekube.api.errors import (
    BadRequest,
    Conflict,
    Invalid,
    NotFound,
    Quarantined,
    RequestEntityTooLarge,
    StatusError,
    is_namespace_terminating,
    is_rejection,
)
from edgekube.api.resource import Key, Object, key_of
from edgekube.client.base import Unreachable
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.object_errors import ObjectErrors, ObjectsFailed
from edgekube.client.control.queue import WorkQueue, namespace_of_key
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError, release_frames
from edgekube.lib.problems import EXPECTED, expected_if
from edgekube.lib.tasks import TaskGroup, current_task
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

K = TypeVar("K", bound=Hashable)
K_contra = TypeVar("K_contra", bound=Hashable, contravariant=True)
T = TypeVar("T", bound=Object)

SPARE_WORKERS = 2
"""The number of additional workers for namespaces that find all other workers busy."""
QUARANTINE_RETRY_SECONDS = 10.0
TERMINAL_RETRY_SECONDS = 300.0
MAX_UNBATCHED_OBJECTS = 100
BATCH_SECONDS_PER_OBJECT = 0.001
MAX_BATCH_SECONDS = 1.0
"""The longest batching delay.

With these delays, a key that covers a thousand objects uses about 1% of a core, however fast they change.
"""


class TerminalError(EdgekubeError):
    """An error that a retry cannot fix until the object changes, as in controller-runtime."""


PERMANENT_ERRORS = (TerminalError, Invalid, RequestEntityTooLarge)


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
    """A control loop that runs a reconciler on the keys of a queue, with `workers` tasks.

    If there are several workers, `SPARE_WORKERS` more serve only namespaces that occupy no worker. One
    namespace can therefore never keep all of them busy. A single worker gets none, because its reconciler
    may rely on handling one key at a time. For keys that have no `namespace` attribute, set `namespace_of`.

    If the reconciler fails, the object that the key names gets a Warning event. That object is taken from the
    first watched cache that has it. For keys that are neither a Key nor a name, call `report_errors_on`.
    """

    name: str
    reconciler: Reconciler[K]
    workers: int = 1
    namespace_of: Callable[[K], str] = field(default=namespace_of_key, kw_only=True)
    queue: WorkQueue[K] = field(init=False)
    backoff: Backoff[K] = field(default_factory=Backoff)
    _synced: list[asyncio.Event] = field(default_factory=list)
    _finders: list[tuple[ObjectErrors, Callable[[K], Object | None]]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.queue = WorkQueue(namespace_of=self.namespace_of, shared_workers=self.workers)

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
        self._finders.append((reader.errors, partial(_find_by_name, reader)))

    def report_errors_on(self, errors: ObjectErrors, find: Callable[[K], Object | None]) -> None:
        """Report the failure of a key to `errors`, for the object that `find` returns for that key."""
        self._finders.insert(0, (errors, find))

    async def run(self) -> None:
        """Wait until the caches have synced, then reconcile until canceled."""
        for synced in self._synced:
            await synced.wait()
        # The workers share a budget, because a reconciler may finish without ever suspending.
        budget = TimeBudget()
        spare_workers = SPARE_WORKERS if self.workers > 1 else 0
        async with TaskGroup() as group:
            for number in range(self.workers + spare_workers):
                group.create_task(self._work(group, budget), name=f"{self.name}-{number}")

    async def _work(self, group: TaskGroup, budget: TimeBudget) -> None:
        # An error in the cleanup of a reconciler replaces the CancelledError, and is handled like any other.
        while not group.is_stopping(current_task()):
            key = await self.queue.get()
            try:
                await budget.checkpoint()
                await self._reconcile(key)
            except BaseException:
                self.queue.add(key)  # The next run continues with this key.
                raise
            finally:
                self.queue.done(key)

    async def _reconcile(self, key: K) -> None:
        try:
            requeue_after = await self.reconciler.reconcile(key)
        except ObjectsFailed as failed:
            errors = self._finders[0][0] if self._finders else ObjectErrors()
            for failed_object, error in failed.failures:
                self._report(key_of(failed_object), error, subject=(errors, failed_object))
                release_frames(error)
            self.queue.add_after(key, min(self.backoff.next(key), failed.requeue_after or math.inf))
        except Exception as error:  # noqa: BLE001 - one bad object must not stop the controller
            if is_namespace_terminating(error):
                log.debug("%s: %s: not retrying: %s", self.name, key, error)
                self.backoff.forget(key)
            else:
                found = ((errors, obj) for errors, find in self._finders if (obj := find(key)) is not None)
                self._report(key, error, subject=next(found, None))
                self.queue.add_after(key, self._retry_seconds(key, error))
            release_frames(error)
        else:
            self.backoff.forget(key)
            if requeue_after is not None:
                self.queue.add_after(key, requeue_after)

    def _retry_seconds(self, key: K, error: Exception) -> float:
        if isinstance(error, PERMANENT_ERRORS):
            # An early retry cannot help, and a change to the object enqueues it again. Still retry after a
            # long delay, because the cause may not be an object that this controller watches.
            self.backoff.forget(key)
            return TERMINAL_RETRY_SECONDS
        # The end of a quarantine causes no watch event if the object is deleted. Forbidden is retried
        # normally, because its cause, such as a quota or a missing ServiceAccount, is often temporary.
        return QUARANTINE_RETRY_SECONDS if isinstance(error, Quarantined) else self.backoff.next(key)

    def _report(
        self, key: Hashable, error: Exception, *, subject: tuple[ObjectErrors, Object] | None
    ) -> None:
        is_deleted = isinstance(error, NotFound) and isinstance(key, Key) and error.name == key.name
        if is_deleted or isinstance(error, (Quarantined, Conflict)):
            # The server reports a quarantine itself. The watch delivers a newer version or the deletion.
            log.debug("%s: %s: %s", self.name, key, error)
        elif isinstance(error, PERMANENT_ERRORS):
            log.error("%s: %s: not retrying: %s", self.name, key, error, extra=EXPECTED)
        elif isinstance(error, (StatusError, Unreachable)):
            log.warning("%s: %s: %s", self.name, key, error, extra=expected_if(is_rejection(error)))
        elif subject is None:
            log.error("%s: reconciling %s failed", self.name, key, exc_info=error)
        else:
            subject[0].report(subject[1], error, component=self.name)
        if subject and isinstance(error, (*PERMANENT_ERRORS, BadRequest)):
            subject[0].warn(subject[1], str(error), component=self.name)


def _find_by_name(reader: Lister[T], key: Hashable) -> T | None:
    if isinstance(key, str):
        return reader.get(Key("", key))
    return reader.get(key) if isinstance(key, Key) else None

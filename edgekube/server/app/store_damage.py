"""Turn damage to the server's store into problems that name a remedy."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from edgekube.api.resource import Key
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.store.base import Record, StoreDamaged
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import ProblemError, Problems
from edgekube.server.snapshots.recovery import restore_problem

QUARANTINED = "ObjectQuarantined"
MAX_NAMED_OBJECTS = 5


@contextmanager
def refusing_damaged_store(paths: ServerPaths) -> Iterator[None]:
    """Convert StoreDamaged to a ProblemError that names the snapshot to restore."""
    try:
        yield
    except (StoreDamaged, ExceptionGroup) as error:
        cause = error.subgroup(StoreDamaged) if isinstance(error, ExceptionGroup) else error
        while isinstance(cause, ExceptionGroup):
            cause = cause.exceptions[0]
        if cause is None:
            raise
        raise ProblemError(restore_problem(paths, str(cause))) from error


def describe(quarantined: Mapping[str, Mapping[Key, Record]]) -> str:
    """Return the message that names quarantined objects, which are given by resource and key."""
    names = sorted(
        f"{resource} {key} ({record.damage})"
        for resource, records in quarantined.items()
        for key, record in records.items()
    )
    if len(names) > MAX_NAMED_OBJECTS:
        names[MAX_NAMED_OBJECTS:] = [f"and {len(names) - MAX_NAMED_OBJECTS} more"]
    return (
        f"These stored objects are damaged and have been quarantined: {', '.join(names)}. If you have an "
        "object's manifest, run `kubectl replace -f FILE`. If you do not need the object, run "
        "`kubectl delete`. Otherwise restore a snapshot"
    )


class QuarantineReporter:
    """Reports a problem for as long as any object is quarantined."""

    def __init__(self, caches: WatchCaches, paths: ServerPaths, *, problems: Problems) -> None:
        self._caches = caches
        self._paths = paths
        self._problems = problems
        self._reported: Mapping[str, Mapping[Key, Record]] = {}

    async def update(self) -> None:
        """Report or clear the problem according to the objects that are quarantined now."""
        if quarantined := self._caches.quarantined:
            message = describe(quarantined)
            self._problems.report(
                await asyncio.to_thread(restore_problem, self._paths, message, reason=QUARANTINED)
            )
        else:
            self._problems.clear(QUARANTINED)
        self._reported = quarantined

    async def run(self) -> None:
        """Update the problem whenever an object enters or leaves the quarantine, until canceled."""
        while True:
            await self._caches.quarantine_changed.until(lambda: self._caches.quarantined != self._reported)
            await self.update()

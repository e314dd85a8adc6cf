"""Take snapshots automatically, verify them, and keep the newest ones in the server's data directory.

The server checks whether it needs a new snapshot shortly after each start, when the cluster gets its first
node, and on a cron schedule. It takes one only if lasting data differs from the newest intact snapshot. No
decision depends on the time of an earlier snapshot, so a wrong clock or a server that is often off cannot
prevent snapshots.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from edgekube.api import cron
from edgekube.apiserver.store.base import StoreError
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import race
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.files import sync_folder, write_atomic
from edgekube.lib.problems import Problem, Problems
from edgekube.server.snapshots.archive import Snapshots, read_key
from edgekube.server.snapshots.folder import (
    PLACEMENT_SUFFIX,
    local_backups,
    read_verified_digest,
    saved_snapshots,
)

log = logging.getLogger(__name__)

SETTLE_SECONDS = 15.0
"""The time between a start, or the arrival of the first node, and the check for changes."""
CLOCK_CHECK_SECONDS = 60.0
"""The maximum time to sleep, because the clock can be changed at any time."""
MAX_INTERVAL_SECONDS = 6 * 3600.0
"""The longest time between checks. A local snapshot costs much less than the backups on the same schedule."""
FIRST_RETRY_SECONDS = 10.0
MAX_RETRY_SECONDS = 900.0
PLACEMENT_RETENTION = 2
FAILED = "SnapshotFailed"
DAMAGED = "SnapshotDamaged"

Digests = dict[Path, bytes | None]
"""The digest of the data in each snapshot file, oldest first. None means that the file is damaged."""


def plan_pruning(digests: Digests, retention: int) -> list[Path]:
    """Return the snapshots that are older than the newest `retention` intact ones.

    Damaged snapshots do not count toward the retention, and the newest intact snapshot is always kept.
    """
    intact = [path for path, digest in digests.items() if digest is not None]
    count = max(retention, 1)
    paths = list(digests)
    return paths[: paths.index(intact[-count])] if len(intact) >= count else []


class ScheduledSnapshots:
    """Takes a snapshot when data has changed, and deletes the oldest ones.

    Args:
        snapshots: The source of new snapshots.
        paths: The paths of the server's files.
        retention: Returns the number of intact snapshots to keep.
        problems: Receives failures and damaged snapshots.
        clock: Returns the Unix time in seconds.
    """

    def __init__(
        self,
        snapshots: Snapshots,
        paths: ServerPaths,
        *,
        retention: Callable[[], int],
        problems: Problems,
        clock: Clock = time.time,
    ) -> None:
        self._snapshots = snapshots
        self._paths = paths
        self._retention = retention
        self._problems = problems
        self._clock = clock
        self._lock = asyncio.Lock()
        self._retry_now = asyncio.Event()

    async def run(self, schedule: str, *, has_node: Callable[[], bool]) -> None:
        """Take snapshots until canceled.

        Args:
            schedule: The cron schedule in UTC.
            has_node: Returns whether the cluster has a node. A snapshot without nodes is of little use.
        """
        await self._repeat_until_success(self.verify)
        await asyncio.sleep(SETTLE_SECONDS)
        while True:
            had_node = has_node()
            await self._repeat_until_success(self.save_if_changed)
            if had_node:
                await self._wait_until_due(schedule)
            else:
                await race(self._wait_until_due(schedule), _settle_after(has_node))

    async def _wait_until_due(self, schedule: str) -> None:
        """Wait for the scheduled time or a failure. A clock that is set back does not extend the wait."""
        monotonic = asyncio.get_running_loop().time
        now = self._clock()
        due = cron.parse(schedule).next(now) or math.inf
        deadline = monotonic() + min(due - now, MAX_INTERVAL_SECONDS)
        while (remaining := min(due - self._clock(), deadline - monotonic())) > 0:
            await asyncio.sleep(min(remaining, CLOCK_CHECK_SECONDS))
            if self._problems.has(FAILED):
                return

    async def _repeat_until_success(self, work: Callable[[], Awaitable[object]]) -> None:
        backoff = Backoff[str](first=FIRST_RETRY_SECONDS, limit=MAX_RETRY_SECONDS)
        while True:
            try:
                await work()
            except (StoreError, OSError) as error:
                self._retry_now.clear()
                await self.report_failure(error)
                await race(asyncio.sleep(backoff.next(FAILED), result=True), self._retry_now.wait())
            else:
                return

    async def report_failure(self, error: Exception) -> None:
        """Report a failed attempt, which `run` then repeats."""
        self._problems.report(await asyncio.to_thread(self._failure, error))

    def _failure(self, error: Exception) -> Problem:
        paths = self._paths
        kubeconfig = str(paths.kubeconfig.absolute())
        message = f"the server cannot take a snapshot: {error}"
        try:
            read_key(paths.backup_key)
        except StoreError:
            root = str(paths.root.absolute())
            return Problem(
                reason=FAILED,
                message=message,
                variant="KeyLost",
                values={"key": str(paths.backup_key), "root": root, "kubeconfig": kubeconfig},
            )
        return Problem(
            reason=FAILED,
            message=message,
            values={"snapshots": str(paths.snapshots), "kubeconfig": kubeconfig},
        )

    async def save_placement(self) -> None:
        """Save a snapshot after a volume's placement has changed. Failures are reported and retried."""
        await self._repeat_until_success(partial(self.save_if_changed, is_placement=True))

    async def save_if_changed(self, *, is_placement: bool = False) -> Path:
        """Save a snapshot unless the newest intact one has the current data, and return the newest one.

        Args:
            is_placement: Whether a volume's placement has changed. Such snapshots can be frequent, so they
                have their own retention, and never take the place of another snapshot.

        Raises:
            StoreError: The snapshot cannot be taken, or it was damaged when it was read back.
            OSError: The snapshot cannot be written.
        """
        async with self._lock:
            digests = await self.verify()
            newest = next((path for path in reversed(digests) if digests[path] is not None), None)
            if (
                newest is None
                or (_is_placement(newest) and not is_placement)
                or digests[newest] != await self._snapshots.digest()
            ):
                suffix = PLACEMENT_SUFFIX if is_placement else ""
                taken_at = datetime.fromtimestamp(self._clock(), UTC)
                # A thread keeps its arguments for a while, but these bytes must be freed after the write.
                pending = [await self._snapshots.take()]
                newest = await asyncio.to_thread(
                    lambda: self._write(pending.pop(), suffix, taken_at=taken_at)
                )
                digests[newest] = await asyncio.to_thread(self._read_back, newest)
                log.info("saved %s", newest)
                similar = {
                    path: each for path, each in digests.items() if _is_placement(path) == is_placement
                }
                retention = PLACEMENT_RETENTION if is_placement else self._retention()
                await self._delete(digests, plan_pruning(similar, retention))
            self._problems.clear(FAILED)
            self._retry_now.set()
            return newest

    def _write(self, data: bytes, suffix: str, *, taken_at: datetime) -> Path:
        """Write a new snapshot file and return its path."""
        folder = self._paths.snapshots
        for unfinished in folder.glob(".snapshot-*"):
            unfinished.unlink()
        number = max((each.number for each in saved_snapshots(folder)), default=0) + 1
        path = folder / f"snapshot-{number}-{taken_at:%Y%m%dT%H%M%SZ}{suffix}"
        write_atomic(path, data)
        sync_folder(self._paths.root)
        return path

    def _read_back(self, path: Path) -> bytes:
        """Return the digest of the data in a new snapshot file. Delete the file if it is damaged."""
        digest = read_verified_digest(path, read_key(self._paths.backup_key))
        if digest is None:
            path.unlink()
            raise StoreError(
                f"a new snapshot in {path.parent} was damaged when it was read back from the disk"
            )
        return digest

    async def verify(self) -> Digests:
        """Read all snapshots from the disk, and report the damaged ones."""
        digests = await asyncio.to_thread(self._read_digests)
        self._report_damage(digests)
        return digests

    def _read_digests(self) -> Digests:
        key = read_key(self._paths.backup_key)
        return {
            each.path: read_verified_digest(each.path, key) for each in saved_snapshots(self._paths.snapshots)
        }

    def _report_damage(self, digests: Digests) -> None:
        if damaged := [path.name for path, digest in digests.items() if digest is None]:
            self._problems.report(
                Problem(
                    reason=DAMAGED,
                    message=f"these snapshots in {self._paths.snapshots} are damaged or have another key: "
                    f"{', '.join(damaged)}",
                    values={"names": ",".join(damaged), "kubeconfig": str(self._paths.kubeconfig.absolute())},
                )
            )
        else:
            self._problems.clear(DAMAGED)

    async def _delete(self, digests: Digests, surplus: list[Path]) -> None:
        for path in surplus:
            await asyncio.to_thread(path.unlink)
        self._report_damage({path: digest for path, digest in digests.items() if path not in surplus})

    async def remove(self, names: Collection[str]) -> list[str]:
        """Delete the named snapshots except for the newest intact one, and return the deleted names."""
        async with self._lock:
            digests = await self.verify()
            kept = [path for path, digest in digests.items() if digest is not None][-1:]
            named = (Path(each.path) for each in local_backups(self._paths) if each.id in names)
            surplus = [path for path in named if path not in kept]
            await self._delete(digests, surplus)
        return [path.name for path in surplus]


def _is_placement(path: Path) -> bool:
    return path.name.endswith(PLACEMENT_SUFFIX)


async def _settle_after(condition: Callable[[], bool]) -> None:
    """Wait until `condition` is true, and then for at least SETTLE_SECONDS more."""
    while not condition():  # noqa: ASYNC110 - this happens only until the first node joins
        await asyncio.sleep(SETTLE_SECONDS / 3)
    await asyncio.sleep(SETTLE_SECONDS)

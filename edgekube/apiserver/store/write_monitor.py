"""Detects when a store cannot be written, and when it has recovered.

The monitor observes the writes that happen anyway. It writes a probe value only after a sign of a fault or
on request, so an idle and healthy cluster writes nothing.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Sequence
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, RecordPage, Store, StoreError, StoreEvent, StoreUnavailable
from edgekube.lib.aio import DaemonThreads, SharedCall, wait_for_event
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.tasks import time_limit

HANGING_SECONDS = 15.0
"""A write that takes longer counts as failed. A healthy SD card can stall for several seconds."""
HANGING = f"a write has not finished within {HANGING_SECONDS:.0f} s"
POLL_SECONDS = 10.0
RETRY_SECONDS = 3.0
"""The minimum interval between probe writes in the background."""
SUSPECT_DISK_SECONDS = 60.0
"""The interval between probe writes while the disk looks full but the store still accepts writes."""
MIN_FREE_BYTES = 1 << 20
MIN_PROBE_BYTES = 16 << 10
MAX_PROBE_BYTES = 256 << 10
"""The probe is as large as the last failed write, within these limits. A full disk may fit a smaller one."""


class WriteMonitor:
    """A Store that forwards all calls to `store` and tracks whether writes succeed.

    Args:
        store: The store to monitor.
        key: The key of the probe value, which no other server may use.
        file: Any file on the disk that holds the store, except the store's own files. It is never changed.
    """

    def __init__(self, store: Store, *, key: str, file: Path) -> None:
        self._store = store
        self._key = key
        self._file = file
        self._error = ""
        self._probe_bytes = MIN_PROBE_BYTES
        self._pending: dict[object, float] = {}
        """The start time of each unfinished write, oldest first."""
        self._write_failed = asyncio.Event()
        self._shared_probe = SharedCall(self._write_probe)
        self._threads = DaemonThreads(limit=1)

    @property
    def failure(self) -> str:
        """The reason why the store cannot be written, or "" if no fault is known."""
        now = asyncio.get_running_loop().time()
        return HANGING if now - next(iter(self._pending.values()), now) > HANGING_SECONDS else self._error

    async def probe(self) -> str:
        """Write a value to the disk and delete it. Return the reason if that fails, and "" otherwise."""
        try:
            async with time_limit(HANGING_SECONDS):
                await self._shared_probe()
        except (StoreError, TimeoutError) as error:
            self._error = str(error) or HANGING
        else:
            self._error = ""
            self._probe_bytes = MIN_PROBE_BYTES
        return self._error

    async def run(self, problems: Problems, problem: Problem) -> None:
        """Report `problem`, with its cause, for as long as writes fail. Run until canceled."""
        now = asyncio.get_running_loop().time
        next_disk_probe = 0.0
        try:
            while True:
                await wait_for_event(self._write_failed, 0 if self._error else POLL_SECONDS)
                if self.failure:
                    await self.probe()
                elif now() >= next_disk_probe and await self._is_disk_suspect() and not await self.probe():
                    next_disk_probe = now() + SUSPECT_DISK_SECONDS
                if self._error:
                    problems.report(problem.because(self._error))
                else:
                    problems.clear(problem.reason)
                self._write_failed.clear()
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            await self._shared_probe.cancel()

    async def _is_disk_suspect(self) -> bool:
        """Return whether the disk is read-only, full or not responding, without writing to it."""

        def free_bytes() -> int:
            # After an error, ext4 in recent kernels refuses writes without setting the read-only mount flag.
            with self._file.open("r+b", buffering=0) as file:
                disk = os.statvfs(file.fileno())
            return disk.f_bavail * disk.f_frsize

        try:
            return (
                await self._threads.run("disk", free_bytes, timeout_seconds=HANGING_SECONDS) < MIN_FREE_BYTES
            )
        except FileNotFoundError:
            return False
        except OSError:
            return True

    async def _write_probe(self) -> None:
        old = await self._store.get(self._key)
        new = await self._store.put(self._key, bytes(self._probe_bytes), expected=old.revision if old else 0)
        await self._store.delete(self._key, expected=new.revision, durability=Durability.SOFT)

    async def _observe(self, write: Awaitable[Record], size: int) -> Record:
        self._pending[write] = asyncio.get_running_loop().time()
        try:
            return await write
        except StoreUnavailable as error:
            self._error = self._error or str(error)
            self._probe_bytes = min(max(self._probe_bytes, size), MAX_PROBE_BYTES)
            self._write_failed.set()
            raise
        finally:
            del self._pending[write]

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write a value, and record a failure. See `Store.put`."""
        write = self._store.put(key, value, expected=expected, durability=durability)
        return await self._observe(write, len(value))

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key, and record a failure. See `Store.delete`."""
        return await self._observe(self._store.delete(key, expected=expected, durability=durability), 0)

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`, or None if the key does not exist."""
        return await self._store.get(key)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the records under `prefix` in key order. See `Store.list` for the arguments."""
        return await self._store.list(prefix, limit=limit, after=after, revision=revision)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes after revision `after`."""
        return self._store.watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision."""
        return await self._store.revision()

    async def snapshot(self, path: Path) -> int:
        """Write a backup to `path`, and return its revision."""
        return await self._store.snapshot(path)

    async def close(self) -> None:
        """Close the monitored store."""
        await self._store.close()

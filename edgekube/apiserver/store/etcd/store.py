"""Implements the store interface on etcd.

Each write is a transaction, and a single etcd watch over all keys feeds every watcher. That watch receives an
event for every revision. To ensure that watchers are up to date, the store therefore reads etcd's current
revision and waits until the watch has reached it. The store does not use etcd's progress notifications for
this, because version 3.4 sends them too early.

A store revision is the etcd revision plus an offset that is stored in etcd. The offset keeps revisions from
going backward when the state is moved to a new etcd cluster.
"""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import (
    PAGE_BYTES,
    Compacted,
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    StoreDamaged,
    StoreEvent,
    StoreUnavailable,
)
from edgekube.apiserver.store.checksums import check_undamaged, seal, seal_record, unseal
from edgekube.apiserver.store.etcd import messages
from edgekube.apiserver.store.etcd.client import RETRY_SECONDS, EtcdClient, EtcdRefused
from edgekube.apiserver.store.etcd.log_padding import LogPadding, plan_budget
from edgekube.apiserver.store.etcd.messages import (
    KeyValue,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from edgekube.apiserver.store.etcd.paged_read import PagedRead
from edgekube.apiserver.store.etcd.url import DEFAULT_PREFIX, parse_url
from edgekube.apiserver.store.sqlite.backup import write_new
from edgekube.apiserver.store.watch_history import MAX_EVENTS, WatchHistory
from edgekube.lib.aio import SharedCall, Signal, cancel_and_wait, race
from edgekube.lib.process.machine_memory import machine_memory_bytes
from edgekube.lib.supervisor import Component, supervise
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

SERVERS_PREFIX = "/servers/"
"""The prefix of the keys that describe the servers. These keys are not included in snapshots."""
RESERVED_REVISIONS_KEY = "/volatile-revisions"
"""The key that holds the highest revision that may have been assigned to a volatile key."""
TERM_REVISIONS = 1 << 36
"""The number of revisions reserved for each term. It lasts ten years at 200 writes per second."""
MAX_PAGE_KEYS = 64
CAUTIOUS_PAGE_KEYS = 8
"""The maximum number of keys in one request for a caller that does not keep all records in memory.

etcd cannot limit a response in bytes, and the largest values can directly follow the smallest ones.
"""
SNAPSHOT_ATTEMPTS = 5
IMPORT_KEYS = 100
"""The maximum number of keys in one import transaction. etcd allows 128 operations."""
IMPORT_BYTES = 256 << 10
"""The maximum size of the values in one import transaction. etcd allows 1.5 MiB."""
CHANGE_OVERHEAD_BYTES = 256
"""The approximate space that etcd needs for a change, in addition to its key and value."""


def open_store(url: str) -> "EtcdStore":
    """Open the store at `etcd://a,b,c?cacert=FILE&cert=FILE&key=FILE`. It connects on first use."""
    endpoints, tls, prefix = parse_url(url)
    return EtcdStore(EtcdClient(endpoints, tls), prefix)


class EtcdStore:
    """A store that keeps its keys under `prefix` in etcd. Every write is durable.

    Args:
        changes: The maximum number of events in the watch history.
        budget_bytes: The size of the recent writes that etcd may keep in its log, and of the changes after
            which it is compacted. The default depends on the machine's memory.
    """

    def __init__(
        self,
        client: EtcdClient,
        prefix: str = DEFAULT_PREFIX,
        *,
        changes: int = MAX_EVENTS,
        budget_bytes: int = 0,
    ) -> None:
        self.client = client
        self.budget_bytes = budget_bytes or plan_budget(machine_memory_bytes())
        self.changed_bytes = 0
        """The total size of the changes by any server that this store has observed."""
        self._padding = LogPadding(client, f"{prefix}/padding".encode(), budget_bytes=self.budget_bytes)
        self._root = f"{prefix}/keys".encode()
        self._offset_key = f"{prefix}/revision-offset".encode()
        self._offset = 0
        self._history = WatchHistory(0, changes=changes)
        self._reads: set[PagedRead] = set()
        self._advanced = Signal()
        self._newest = SharedCall(self._read_revision)
        self._watch_task: asyncio.Task[None] | None = None
        self._fence: ContextVar[Record | None] = ContextVar("fence", default=None)
        self._closed = False

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`, or None if the key does not exist."""
        await self._start()
        response = await self._read(RangeRequest(self._key(key)))
        return next(map(self._record, response.kvs), None)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the records under `prefix` in key order. See `Store.list` for the arguments."""
        if not revision or revision > self._history.revision:
            await self.revision()
        revision = revision or self._history.revision
        records: list[Record] = []
        size = 0
        with self._reading(revision, prefix, after=after) as read:
            while True:
                max_keys = min(limit - len(records), CAUTIOUS_PAGE_KEYS) if limit else MAX_PAGE_KEYS
                page = await self._read_page(read, max_keys=max_keys)
                records += page.records
                size += sum(len(each.value) for each in page.records)
                if limit and (len(records) >= limit or size >= PAGE_BYTES):
                    remaining = page.remaining + len(records[limit:])
                    return RecordPage(records[:limit], revision, remaining > 0, remaining)
                if not page.more:
                    return RecordPage(records, revision)

    @contextmanager
    def _reading(self, revision: int, prefix: str, *, after: str) -> Iterator[PagedRead]:
        """Keep the records of `revision` readable inside the `with` block, even if etcd is compacted."""
        read = PagedRead(revision, prefix, after=after)
        read.observe(self._history.events_after(revision))
        self._reads.add(read)
        try:
            yield read
        finally:
            self._reads.remove(read)

    async def _read_page(self, read: PagedRead, *, max_keys: int) -> RecordPage:
        """Return the next records of `read`. The page can be empty although more records follow.

        Raises:
            Compacted: etcd has discarded changes before this store's watch received them.
        """
        revision = read.revision - self._offset
        request = RangeRequest(
            self._key(max(read.prefix, f"{read.after}\0" if read.after else "")),
            self._key(read.prefix) + b"\xff",
            limit=min(read.page_keys, max_keys),
            revision=0 if read.is_compacted else revision,
            max_create_revision=revision if read.skips_new_keys else 0,
        )
        try:
            response = await self._read(request)
        except EtcdRefused as error:
            if read.is_compacted or "compacted" not in str(error):
                raise
            read.is_compacted = True
            return await self._read_page(read, max_keys=max_keys)
        if read.is_compacted:
            await self._wait_for_revision(response.header.revision + self._offset)
            if read.has_missed_changes:
                raise Compacted(self._history.revision)
        records = read.advance([self._record(each) for each in response.kvs], more=response.more)
        remaining = response.count - len(response.kvs) if response.more else 0
        return RecordPage(records, read.revision, response.more, remaining)

    async def put(
        self,
        key: str,
        value: bytes,
        *,
        expected: int,
        durability: Durability = Durability.DURABLE,
        lease: int = 0,
    ) -> Record:
        """Write a value if the key has the expected revision.

        Args:
            expected: The key's current revision, or 0 if the key must not exist.
            durability: Ignored, because every write to etcd is durable.
            lease: The ID of an etcd lease whose expiry deletes the key, or 0 for none.
        """
        del durability
        operation = _put_operation(self._key(key), seal(value, key.encode()), lease=lease)
        revision, previous = await self._write(key, operation, expected=expected)
        return Record(key, value, revision, previous.create_revision if previous else revision)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key if it has the expected revision. `durability` is ignored. See `Store.delete`."""
        del durability
        operation = RequestOp(delete_range=messages.DeleteRangeRequest(self._key(key), prev_kv=True))
        revision, last = await self._write(key, operation, expected=expected or -1)
        assert last is not None
        return Record(key, last.value, revision, last.create_revision, last.damage)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes after revision `after`.

        `after` must be a revision that this EtcdStore instance has returned.
        """
        return self._history.watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the store's current revision.

        Before this method returns, watchers receive every write that any server acknowledged before the call.
        """
        self._check_open()
        return await self._newest()

    async def wait_for_changed_bytes(self, total: int) -> None:
        """Wait until `changed_bytes` has reached `total`."""
        await self._advanced.until(lambda: self.changed_bytes >= total)

    async def snapshot(self, path: Path) -> int:
        """Write a backup in the SQLite store's format, so that the SQLite store can open it.

        Writes and compactions do not interrupt the backup. It starts again only if this store's watch has
        missed changes, for example while it was disconnected.
        """
        for _ in range(SNAPSHOT_ATTEMPTS):
            await self.revision()
            with suppress(Compacted), self._reading(self._history.revision, "", after="") as read:
                await self._write_snapshot(path, read)
                return read.revision
        raise StoreUnavailable(
            f"this server cannot keep up with etcd: it missed changes during {SNAPSHOT_ATTEMPTS} attempts "
            "to copy the data"
        )

    async def _write_snapshot(self, path: Path, read: PagedRead) -> None:
        loop = asyncio.get_running_loop()
        abandoned = threading.Event()

        def read_records() -> Iterator[Record]:
            """Yield the records on the thread that writes the file. The event loop reads each page."""
            while not abandoned.is_set():
                reading = self._read_page(read, max_keys=CAUTIOUS_PAGE_KEYS)
                page = asyncio.run_coroutine_threadsafe(reading, loop).result()
                records = _for_backup(page.records)
                check_undamaged(records)
                yield from records
                if not page.more:
                    return
            raise StoreUnavailable("the snapshot was canceled")

        try:
            await asyncio.to_thread(write_new, path, read_records(), await self.highest_revision())
        finally:
            abandoned.set()

    async def export(self) -> RecordPage:
        """Return the records that belong in a backup, including those with a damaged value."""
        page = await self.list("")
        return RecordPage(_for_backup(page.records), page.revision)

    async def highest_revision(self) -> int:
        """Return a revision that is at least as high as any that a durable or volatile key has had."""
        revision = await self.revision()
        response = await self._read(RangeRequest(self._key(RESERVED_REVISIONS_KEY)))
        if not response.kvs:
            return revision
        (found,) = response.kvs
        reserved = self._record(found)
        if reserved.damage:
            # Each write has reserved one term above the previous reservation or the revision at that time.
            return revision + found.version * (TERM_REVISIONS + 1)
        return max(revision, int(reserved.value))

    async def close(self) -> None:
        """End all watches and close the connection to etcd."""
        self._closed = True
        await self._newest.cancel()
        if self._watch_task is not None:
            await cancel_and_wait(self._watch_task)
        self.client.close()
        self._history.close()

    @property
    def is_fenced(self) -> bool:
        """Whether the current task's writes succeed only while this server is the elected leader."""
        return self._fence.get() is not None

    @contextmanager
    def fenced(self, token: Record) -> Iterator[None]:
        """Make the writes of this task and its child tasks conditional on a fencing token.

        `token` is a record in the store, such as the record that names the leading server. A write succeeds
        only while that record is unchanged.
        """
        before = self._fence.set(token)
        try:
            yield
        finally:
            self._fence.reset(before)

    async def count(self) -> int:
        """Return the number of keys. Unlike other reads, this does not start the store's etcd watch."""
        request = RangeRequest(self._root, self._root + b"\xff", limit=1)
        return (await self._read(request)).count

    async def load(self, page: RecordPage) -> None:
        """Import the records of another store into this one, which must not have been used yet.

        The records get higher revisions than they had in the other store.
        """
        assert self._watch_task is None, (
            "load changes the revision offset, so it must run before the store is used"
        )
        batch = [_put_operation(self._offset_key, b"%d" % page.revision)]
        size = 0
        for record in page.records:
            size += len(record.value)
            if len(batch) >= IMPORT_KEYS or size > IMPORT_BYTES:
                await self._commit(TxnRequest(success=tuple(batch)))
                batch = []
                size = len(record.value)
            batch.append(_put_operation(self._key(record.key), seal_record(record, record.key.encode())))
        await self._commit(TxnRequest(success=tuple(batch)))

    async def _read(self, request: RangeRequest) -> RangeResponse:
        return await self.client.call(messages.RANGE, request, reply=RangeResponse)

    async def _commit(self, request: TxnRequest) -> TxnResponse:
        return await self.client.call_once(messages.TXN, request, reply=TxnResponse)

    async def _write(self, key: str, operation: RequestOp, *, expected: int) -> tuple[int, Record | None]:
        """Write to a key if it has the expected revision.

        Return the revision of the write and the record that the write replaced.
        """
        await self._start()
        # The transaction contains the key in its condition and in both of its branches.
        size = 3 * len(self._key(key)) + (len(operation.put.value) if operation.put else 0)
        await self._padding.make_room(size, revision=self._history.revision)
        fence = self._fence.get()
        response = await self._transact(
            [(key, expected), *([(fence.key, fence.revision)] if fence else [])], operation
        )
        revision = response.header.revision + self._offset
        # Wait after a conflict too, so that a caller who reads again sees the winning write.
        await self._wait_for_revision(revision)
        results = (each.key_value for each in response.responses)
        found, *token = (self._record(each) if each else None for each in results)
        if response.succeeded:
            return revision, found
        if fence is not None and token != [fence]:
            raise StoreUnavailable("this server is no longer the leader of the control plane")
        raise KeyExists(found) if found and not expected else RevisionMismatch(key, found)

    async def _transact(self, expected: Sequence[tuple[str, int]], operation: RequestOp) -> TxnResponse:
        # A revision equal to the offset would map to 0, which etcd interprets as "the key does not exist".
        compare = tuple(
            messages.Compare(
                target=messages.COMPARE_MOD_REVISION,
                key=self._key(key),
                mod_revision=revision and (revision - self._offset or -1),
            )
            for key, revision in expected
        )
        failure = tuple(RequestOp(range=RangeRequest(self._key(key))) for key, _ in expected)
        return await self._commit(TxnRequest(compare=compare, success=(operation,), failure=failure))

    def _check_open(self) -> None:
        if self._closed:
            raise StoreUnavailable("the store is closed")

    async def _start(self) -> None:
        self._check_open()
        if self._watch_task is None or self._watch_task.done():
            await self.revision()

    async def _fetch_revision(self) -> int:
        response = await self._read(RangeRequest(self._offset_key))
        if not all(each.value.isdigit() for each in response.kvs):
            raise StoreDamaged(f"the value of {self._offset_key.decode()} in etcd is damaged")
        self._offset = sum(int(each.value) for each in response.kvs)
        return response.header.revision + self._offset

    async def _read_revision(self) -> int:
        revision = await self._fetch_revision()
        if self._watch_task is None or self._watch_task.done():
            self._restart_history(revision)
            watch = supervise(Component("etcd-watch", self._keep_watching))
            self._watch_task = asyncio.create_task(watch, name="etcd-watch")
        await self._wait_for_revision(revision)
        return revision

    def _restart_history(self, revision: int) -> None:
        self._history.restart(revision)
        for read in self._reads:
            read.has_missed_changes = True

    async def _wait_for_revision(self, revision: int) -> None:
        """Wait until the etcd watch has delivered all events up to `revision`."""
        if self._history.revision >= revision:
            return
        try:
            async with time_limit(self.client.timeout):
                await self._advanced.until(lambda: self._history.revision >= revision)
        except TimeoutError as error:
            self.client.close()
            raise StoreUnavailable(
                "timed out waiting for the etcd watch to deliver the latest changes"
            ) from error

    async def _keep_watching(self) -> None:
        while True:
            try:
                await race(self._follow())
            except StoreUnavailable as error:
                log.debug("watch: %s", error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _follow(self) -> None:
        # Start at the last revision seen, not the next one. etcd silently drops a deletion at the exact
        # revision of a compaction (etcd issue 18089). Starting one earlier makes etcd reject the watch
        # instead.
        all_keys = messages.WatchCreateRequest(
            key=b"\0", range_end=b"\0", start_revision=self._history.revision - self._offset, prev_kv=True
        )
        responses = self.client.stream(
            messages.WATCH, messages.WatchRequest(all_keys), reply=messages.WatchResponse
        )
        async with aclosing(responses):
            async for response in responses:
                if response.compact_revision:
                    self._restart_history(await self._fetch_revision())
                seen = self._history.revision - self._offset
                if events := [each for each in response.events if each.kv.mod_revision > seen]:
                    self.changed_bytes += sum(
                        len(each.kv.key) + len(each.kv.value) + CHANGE_OVERHEAD_BYTES for each in events
                    )
                    store_events = [
                        self._event(each) for each in events if each.kv.key.startswith(self._root)
                    ]
                    for read in self._reads:
                        read.observe(store_events)
                    self._history.publish(store_events, events[-1].kv.mod_revision + self._offset)
                self._advanced.notify()
                if response.canceled or response.compact_revision:
                    return

    def _event(self, event: messages.Event) -> StoreEvent:
        record = self._record(event.kv)
        previous = self._record(event.prev_kv) if event.prev_kv else None
        if event.deleted and previous:
            record = Record(
                record.key, previous.value, record.revision, previous.create_revision, previous.damage
            )
        return StoreEvent(record, previous, event.deleted)

    def _key(self, key: str) -> bytes:
        return self._root + key.encode()

    def _record(self, found: KeyValue) -> Record:
        key = found.key[len(self._root) :].decode(errors="replace")
        value, damage = unseal(found.value, key.encode())
        return Record(
            key, value, found.mod_revision + self._offset, found.create_revision + self._offset, damage
        )


def _for_backup(records: Sequence[Record]) -> list[Record]:
    return [each for each in records if not each.key.startswith((SERVERS_PREFIX, RESERVED_REVISIONS_KEY))]


def _put_operation(key: bytes, value: bytes, *, lease: int = 0) -> RequestOp:
    """Build an etcd put operation whose response includes the key's previous value."""
    return RequestOp(put=messages.PutRequest(key, value, lease=lease, prev_kv=True))

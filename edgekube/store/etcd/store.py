"""
The Store on etcd: writes are transactions, and one watch over all keys feeds every watcher.

That watch sees every revision, so it is current once it has reached the revision that a linearizable read
names; etcd's progress notifications, which 3.4 sends too early, are not needed. Revisions are etcd's plus an
offset that is kept in etcd, so that they never go back when the state moves to a new one.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.lib.aio import SharedCall, Signal, drop, race
from edgekube.store.base import (
    Compacted,
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    StoreEvent,
    StoreUnavailable,
)
from edgekube.store.etcd import messages
from edgekube.store.etcd.client import RETRY_SECONDS, EtcdClient, EtcdRefused
from edgekube.store.etcd.messages import (
    KeyValue,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from edgekube.store.etcd.url import DEFAULT_PREFIX, parse_url
from edgekube.store.sqlite.backup import write_new
from edgekube.store.watch_history import MAX_EVENTS, WatchHistory

log = logging.getLogger(__name__)

SERVERS = "/servers/"
"""Keys about the servers that share the store: no part of a snapshot."""
RESERVED = "/volatile-revisions"
"""The key that says up to where revisions of volatile keys may have been given away."""
PAGE_SIZE = 500
IMPORT_KEYS = 100
IMPORT_BYTES = 256 << 10
"""Of one transaction of an import; etcd takes 128 operations and 1.5 MiB."""


def open_store(url: str) -> "EtcdStore":
    """Open the store that `etcd://a,b,c?cacert=FILE&cert=FILE&key=FILE` names; it connects at its first use."""
    endpoints, tls, prefix = parse_url(url)
    return EtcdStore(EtcdClient(endpoints, tls), prefix)


class EtcdStore:
    """The keys below `prefix` of an etcd; every write is durable. `changes` bounds the history."""

    def __init__(
        self, client: EtcdClient, prefix: str = DEFAULT_PREFIX, *, changes: int = MAX_EVENTS
    ) -> None:
        self.client = client
        self._root = f"{prefix}/keys".encode()
        self._offset_key = f"{prefix}/revision-offset".encode()
        self._offset = 0
        self._feed = WatchHistory(0, changes=changes)
        self._advanced = Signal()
        self._newest = SharedCall(self._read_revision)
        self._watching: asyncio.Task[None] | None = None
        self._fence: ContextVar[Record | None] = ContextVar("fence", default=None)
        self._closed = False

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`."""
        await self._start()
        response = await self._read(RangeRequest(self._key(key)))
        return next(map(self._record, response.kvs), None)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return records under `prefix`, in key order."""
        if not revision or revision > self._feed.revision:
            newest = await self.revision()
            revision = revision or newest
        self._feed.check(revision)
        records: list[Record] = []
        while True:
            start = self._key(max(prefix, f"{after}\0" if after else ""))
            size = min(PAGE_SIZE, limit - len(records)) if limit else PAGE_SIZE
            page = await self._range(start, self._key(prefix) + b"\xff", limit=size, revision=revision)
            records += map(self._record, page.kvs)
            remaining = page.count - len(page.kvs)
            if not remaining or len(records) == limit:
                return RecordPage(records, revision, remaining > 0, remaining)
            after = records[-1].key

    async def put(
        self,
        key: str,
        value: bytes,
        *,
        expected: int,
        durability: Durability = Durability.DURABLE,
        lease: int = 0,
    ) -> Record:
        """Write if the key's current revision is `expected`; with a `lease` the key ends with that."""
        del durability
        operation = _put_operation(self._key(key), value, lease=lease)
        revision, previous = await self._write(key, operation, expected=expected)
        return Record(key, value, revision, previous.create_revision if previous else revision)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete if the current revision is `expected`."""
        del durability
        operation = RequestOp(delete_range=messages.DeleteRangeRequest(self._key(key), prev_kv=True))
        revision, last = await self._write(key, operation, expected=expected or -1)
        assert last is not None
        return Record(key, last.value, revision, last.create_revision)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes after revision `after`, which a call of this store has returned."""
        return self._feed.watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision, once watchers have had every write acknowledged anywhere before the call."""
        self._check_open()
        return await self._newest()

    async def snapshot(self, path: Path) -> int:
        """Write all records in the layout of the embedded store, which can be opened from it."""
        page = await self.list("")
        records = [record for record in page.records if not record.key.startswith(SERVERS)]
        reserved = [int(record.value) for record in records if record.key == RESERVED]
        await asyncio.to_thread(write_new, path, records, max([page.revision, *reserved]))
        return page.revision

    async def close(self) -> None:
        """End every watch, and the connection."""
        self._closed = True
        await self._newest.cancel()
        if self._watching is not None:
            await drop(self._watching)
        self.client.close()
        self._feed.close()

    @property
    def is_fenced(self) -> bool:
        """Whether this task writes as a leader."""
        return self._fence.get() is not None

    @contextmanager
    def fenced(self, token: Record) -> Iterator[None]:
        """Let writes of this task, and of all that it starts, count only while `token` is its key's current record."""
        before = self._fence.set(token)
        try:
            yield
        finally:
            self._fence.reset(before)

    async def count(self) -> int:
        """Return the number of keys, before the store is used."""
        request = RangeRequest(self._root, self._root + b"\xff", limit=1)
        return (await self._read(request)).count

    async def load(self, page: RecordPage) -> None:
        """Fill a store that nobody has used with another's records, at revisions above all of that one's."""
        assert self._watching is None, "the offset changes"
        batch = [_put_operation(self._offset_key, b"%d" % page.revision)]
        size = 0
        for record in page.records:
            size += len(record.value)
            if len(batch) >= IMPORT_KEYS or size > IMPORT_BYTES:
                await self._commit(TxnRequest(success=tuple(batch)))
                batch = []
                size = len(record.value)
            batch.append(_put_operation(self._key(record.key), record.value))
        await self._commit(TxnRequest(success=tuple(batch)))

    async def _read(self, request: RangeRequest) -> RangeResponse:
        return await self.client.call(messages.RANGE, request, reply=RangeResponse)

    async def _commit(self, request: TxnRequest) -> TxnResponse:
        return await self.client.call_once(messages.TXN, request, reply=TxnResponse)

    async def _range(self, start: bytes, end: bytes, *, limit: int, revision: int) -> RangeResponse:
        request = RangeRequest(start, end, limit=limit, revision=revision - self._offset)
        try:
            return await self._read(request)
        except EtcdRefused as error:
            if "compacted" in str(error):
                raise Compacted(self._feed.revision) from error
            raise

    async def _write(self, key: str, operation: RequestOp, *, expected: int) -> tuple[int, Record | None]:
        """Return the write's revision and what it replaced."""
        await self._start()
        fence = self._fence.get()
        response = await self._transact(
            [(key, expected), *([(fence.key, fence.revision)] if fence else [])], operation
        )
        revision = response.header.revision + self._offset
        # After a conflict, too: who reads again must find what won.
        await self._reach(revision)
        results = (each.key_value for each in response.responses)
        found, *token = (self._record(each) if each else None for each in results)
        if response.succeeded:
            return revision, found
        if fence is not None and token != [fence]:
            raise StoreUnavailable("this server is no longer the leader")
        raise KeyExists(found) if found and not expected else RevisionMismatch(key, found)

    async def _transact(self, expected: Sequence[tuple[str, int]], operation: RequestOp) -> TxnResponse:
        # The offset itself is no revision of this etcd, and must not be taken for "does not exist".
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
        if self._watching is None:
            await self.revision()

    async def _ask_revision(self) -> int:
        response = await self._read(RangeRequest(self._offset_key))
        self._offset = sum(int(each.value) for each in response.kvs)
        return response.header.revision + self._offset

    async def _read_revision(self) -> int:
        revision = await self._ask_revision()
        if self._watching is None:
            self._feed.restart(revision)
            self._watching = asyncio.create_task(self._keep_watching(), name="etcd-watch")
        await self._reach(revision)
        return revision

    async def _reach(self, revision: int) -> None:
        if self._feed.revision >= revision:
            return
        try:
            async with asyncio.timeout(self.client.timeout):
                await self._advanced.until(lambda: self._feed.revision >= revision)
        except TimeoutError as error:
            self.client.close()
            raise StoreUnavailable("the watch of etcd does not keep up") from error

    async def _keep_watching(self) -> None:
        while True:
            try:
                await race(self._follow())
            except StoreUnavailable as error:
                log.debug("watch: %s", error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _follow(self) -> None:
        # From the last revision seen, not the next: a deletion at the very revision of a compaction is dropped
        # silently (etcd issue 18089), and this way the watch is refused instead.
        all_keys = messages.WatchCreateRequest(
            key=b"\0", range_end=b"\0", start_revision=self._feed.revision - self._offset, prev_kv=True
        )
        responses = self.client.stream(
            messages.WATCH, messages.WatchRequest(all_keys), reply=messages.WatchResponse
        )
        async with aclosing(responses):
            async for response in responses:
                if response.compact_revision:
                    self._feed.restart(await self._ask_revision())
                seen = self._feed.revision - self._offset
                if events := [each for each in response.events if each.kv.mod_revision > seen]:
                    ours = [self._event(each) for each in events if each.kv.key.startswith(self._root)]
                    self._feed.publish(ours, events[-1].kv.mod_revision + self._offset)
                self._advanced.notify()
                if response.canceled or response.compact_revision:
                    return

    def _event(self, event: messages.Event) -> StoreEvent:
        record = self._record(event.kv)
        previous = self._record(event.prev_kv) if event.prev_kv else None
        if event.deleted and previous:
            record = Record(record.key, previous.value, record.revision, previous.create_revision)
        return StoreEvent(record, previous, event.deleted)

    def _key(self, key: str) -> bytes:
        return self._root + key.encode()

    def _record(self, found: KeyValue) -> Record:
        key = found.key[len(self._root) :].decode(errors="replace")
        return Record(
            key, found.value, found.mod_revision + self._offset, found.create_revision + self._offset
        )


def _put_operation(key: bytes, value: bytes, *, lease: int = 0) -> RequestOp:
    """Return a write whose result includes the version that it replaced."""
    return RequestOp(put=messages.PutRequest(key, value, lease=lease, prev_kv=True))

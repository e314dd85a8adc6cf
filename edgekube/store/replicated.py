"""The store of several servers: etcd, and for volatile keys a copy of the leader's memory (see `volatile`)."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.lib.aio import Signal, race
from edgekube.store.base import (
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    Store,
    StoreEvent,
    StoreUnavailable,
)
from edgekube.store.etcd.election import Term
from edgekube.store.etcd.store import EtcdStore
from edgekube.store.memory import MemoryStore
from edgekube.store.peers import PeerConnection, PeerMethods
from edgekube.store.volatile import VolatileKeys, VolatilePrimary, VolatileWrite, WriteAnswer

LEADER_SECONDS = 8.0
"""How long a call waits for a leader and its answer: longer than a takeover."""
PING_SECONDS = 1.0
SILENCE_SECONDS = 5.0
RETRY_SECONDS = 0.05


class ReplicatedStore:
    """
    A Store whose volatile prefixes have revisions of their own; a list or watch is of one sort of keys.

    Those work during `leading` or `follow`; `changed` tells when either begins or ends.
    """

    def __init__(self, durable: EtcdStore, keys: VolatileKeys) -> None:
        self.durable = durable
        self._keys = keys
        self.changed = Signal()
        self._memory = MemoryStore()
        self._leader: VolatilePrimary | PeerConnection | None = None

    @property
    def has_leader(self) -> bool:
        """Whether this server leads, or is connected to the one that does."""
        return self._leader is not None

    @property
    def methods(self) -> PeerMethods:
        """What followers call."""
        return {
            "follow": (str, lambda peer, name: self._primary().add_follower(peer, name)),
            "write": (VolatileWrite, lambda _peer, write: self._primary().write(write)),
            "revision": (None, lambda _peer, _nothing: self._own_revision()),
        }

    async def get(self, key: str) -> Record | None:
        """Return the record of `key`; that of a volatile key is current after `sync`."""
        return await self._holder(key).get(key)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return records under `prefix`, in key order; volatile ones are current after `sync`."""
        return await self._holder(prefix).list(prefix, limit=limit, after=after, revision=revision)

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write if the key's current revision is `expected`."""
        if self.is_volatile(key):
            return await self._write(VolatileWrite(key, value, expected, durability))
        return await self.durable.put(key, value, expected=expected)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete if the current revision is `expected`."""
        if self.is_volatile(key):
            return await self._write(VolatileWrite(key, None, expected, durability))
        return await self.durable.delete(key, expected=expected)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes; a new leader ends watches of volatile keys with Compacted."""
        return self._holder(prefix).watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision of durable keys."""
        return await self.durable.revision()

    async def snapshot(self, path: Path) -> int:
        """Write a backup of what is durable."""
        return await self.durable.snapshot(path)

    async def close(self) -> None:
        """End every watch."""
        await self._memory.close()
        await self.durable.close()

    def is_volatile(self, key: str) -> bool:
        """Tell whether a key or prefix lives in the leader's memory."""
        return key.startswith(self._keys.prefixes)

    async def sync(self) -> int:
        """Return the revision of volatile keys, once watchers have had every write of them acknowledged anywhere."""
        async with _patiently():
            while True:
                leader = await self._find_leader()
                with suppress(StoreUnavailable):
                    if isinstance(leader, PeerConnection):
                        return await leader.call("revision", None, returns=int)
                    revision = await self._own_revision()
                    # Every write up to this revision has already woken its local watchers. They are ahead of
                    # this task in the event loop's queue, so yielding once lets them receive those writes.
                    await asyncio.sleep(0)
                    return revision
                await asyncio.sleep(RETRY_SECONDS)

    async def leader(self) -> Term | PeerConnection:
        """Return this server's term, or the connection to a leader that has just answered; raises StoreUnavailable."""
        async with _patiently():
            await self.sync()
            leader = await self._find_leader()
        return leader if isinstance(leader, PeerConnection) else leader.term

    @asynccontextmanager
    async def leading(self, term: Term) -> AsyncIterator[None]:
        """Order the writes of volatile keys for as long as the context is open."""
        if isinstance(self._leader, PeerConnection):
            self._leader.close()
            await self.changed.until(lambda: self._leader is None)
        primary = VolatilePrimary(self._memory, self.durable, term=term)
        await primary.begin(self._keys)
        self._set_leader(primary)
        try:
            yield
        finally:
            self._set_leader(None)
            primary.end()

    async def follow(self, connection: PeerConnection, name: str) -> None:
        """Copy the memory of the leader at the other end, as the server `name`, until it is gone or silent."""

        async def replace(_peer: PeerConnection, page: RecordPage) -> None:
            if self._leader is None:
                self._memory.replace(page)
                self._set_leader(connection)

        async def apply(_peer: PeerConnection, event: StoreEvent) -> None:
            if self._leader is connection:
                self._memory.apply(event)

        try:
            with suppress(StoreUnavailable, TimeoutError):
                methods: PeerMethods = {"replace": (RecordPage, replace), "apply": (StoreEvent, apply)}
                await race(connection.run(methods), self._subscribe(connection, name))
        finally:
            if self._leader is connection:
                self._set_leader(None)

    async def _subscribe(self, connection: PeerConnection, name: str) -> None:
        async with asyncio.timeout(LEADER_SECONDS):
            await connection.call("follow", name, returns=object)
        while self._leader is connection:
            await asyncio.sleep(PING_SECONDS)
            async with asyncio.timeout(SILENCE_SECONDS):
                await connection.call("revision", None, returns=int)

    async def _write(self, write: VolatileWrite) -> Record:
        async with _patiently():
            leader = await self._find_leader()
            if isinstance(leader, PeerConnection):
                if self.durable.is_fenced:
                    raise StoreUnavailable("this server is no longer the leader")
                answer = await leader.call("write", write, returns=WriteAnswer)
            else:
                answer = await leader.write(write)
        if answer.is_written and answer.record:
            return answer.record
        if answer.record and not write.expected and write.value is not None:
            raise KeyExists(answer.record)
        raise RevisionMismatch(write.key, answer.record)

    async def _find_leader(self) -> VolatilePrimary | PeerConnection:
        await self.changed.until(lambda: self.has_leader)
        assert self._leader is not None
        return self._leader

    async def _own_revision(self) -> int:
        self._primary()
        return await self._memory.revision()

    def _primary(self) -> VolatilePrimary:
        if not isinstance(self._leader, VolatilePrimary):
            raise StoreUnavailable("this server is not the leader")
        self._leader.check()
        return self._leader

    def _set_leader(self, leader: VolatilePrimary | PeerConnection | None) -> None:
        self._leader = leader
        self.changed.notify()

    def _holder(self, key: str) -> Store:
        return self._memory if self.is_volatile(key) else self.durable


@asynccontextmanager
async def _patiently() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(LEADER_SECONDS):
            yield
    except TimeoutError as error:
        raise StoreUnavailable(f"no leading server answered within {LEADER_SECONDS:g} s") from error

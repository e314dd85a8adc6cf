"""The store for a cluster with several servers.

Most keys are stored in etcd, and are called durable. The others, called volatile, are kept in the memory of
the elected leading server and copied to the other servers (see `volatile`).
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import (
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    Store,
    StoreEvent,
    StoreUnavailable,
)
from edgekube.apiserver.store.etcd.election import Term
from edgekube.apiserver.store.etcd.store import EtcdStore
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.peers import PeerConnection, PeerMethods
from edgekube.apiserver.store.volatile import VolatileKeys, VolatilePrimary, VolatileWrite, WriteResult
from edgekube.lib.aio import Signal, race
from edgekube.lib.tasks import time_limit

LEADER_TIMEOUT_SECONDS = 8.0
"""The time that a call waits for a leader and its response. This is longer than a failover takes."""
PING_INTERVAL_SECONDS = 1.0
PING_TIMEOUT_SECONDS = 5.0
RETRY_SECONDS = 0.05


class ReplicatedStore:
    """A Store that keeps durable keys in etcd, and volatile keys in the memory of all servers.

    The two kinds of keys have separate revisions, so a list or watch covers only one kind. Volatile keys are
    available only while this server is the leader (`leading`) or is connected to the leader (`follow`). The
    `changed` signal fires when either state starts or ends.
    """

    def __init__(self, durable: EtcdStore, keys: VolatileKeys) -> None:
        self.durable = durable
        self._keys = keys
        self.changed = Signal()
        self._memory = MemoryStore()
        self._leader: VolatilePrimary | PeerConnection | None = None

    @property
    def has_leader(self) -> bool:
        """Whether this server is the elected leader of the servers or is connected to that leader."""
        return self._leader is not None

    @property
    def methods(self) -> PeerMethods:
        """The remote calls that the other servers can make to this server while it is the leader."""
        return {
            "follow": (str, lambda peer, name: self._primary().add_follower(peer, name)),
            "write": (VolatileWrite, lambda _peer, write: self._primary().write(write)),
            "revision": (None, lambda _peer, _nothing: self._own_revision()),
        }

    async def get(self, key: str) -> Record | None:
        """Return the record of `key`, or None if the key does not exist.

        Some keys are kept in the leading server's memory. Call `sync` first to get their latest state.
        """
        return await self._store_for(key).get(key)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the records under `prefix` in key order. See `Store.list` for the arguments.

        Some keys are kept in the leading server's memory. Call `sync` first to get their latest state.
        """
        return await self._store_for(prefix).list(prefix, limit=limit, after=after, revision=revision)

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write a value to etcd or, for an in-memory key, through the leading server.

        See `Store.put` for the arguments.
        """
        if self.is_volatile(key):
            return await self._write(VolatileWrite(key, value, expected, durability))
        return await self.durable.put(key, value, expected=expected)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key from etcd or, for an in-memory key, through the leading server.

        See `Store.delete` for the arguments.
        """
        if self.is_volatile(key):
            return await self._write(VolatileWrite(key, None, expected, durability))
        return await self.durable.delete(key, expected=expected)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes after revision `after`.

        A watch of keys that are kept in memory raises Compacted when another server becomes the leader.
        """
        return self._store_for(prefix).watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision of the keys that are stored in etcd."""
        return await self.durable.revision()

    async def snapshot(self, path: Path) -> int:
        """Write a backup of the keys in etcd to `path`, and return the backup's revision."""
        return await self.durable.snapshot(path)

    async def close(self) -> None:
        """Close the store and end all watches."""
        await self._memory.close()
        await self.durable.close()

    def is_volatile(self, key: str) -> bool:
        """Return whether a key or prefix is kept in the leading server's memory instead of etcd."""
        return key.startswith(self._keys.prefixes)

    async def sync(self) -> int:
        """Wait until this server has caught up with the leading server's in-memory keys.

        Return the revision of those keys. Before this method returns, local watchers receive every write to
        those keys that any server has acknowledged.
        """
        async with _leader_timeout():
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

    async def catch_up(self) -> None:
        """Wait until this server has received all acknowledged writes to etcd and to the leader's memory."""
        await self.durable.revision()
        if self.has_leader:
            await self.sync()

    async def leader(self) -> Term | PeerConnection:
        """Return the current `Term` if this server is the elected leader of the servers.

        Otherwise, return a connection to the leader.

        Raises:
            StoreUnavailable: No leader responded in time.
        """
        async with _leader_timeout():
            await self.sync()
            leader = await self._find_leader()
        return leader if isinstance(leader, PeerConnection) else leader.term

    @asynccontextmanager
    async def leading(self, term: Term) -> AsyncIterator[None]:
        """Act as the leading server inside the `with` block.

        The leader orders all writes of the keys that the servers keep in memory.
        """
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
        """Copy the leading server's in-memory keys until that server disconnects or stops responding.

        `name` is the name of this server.
        """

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
        async with time_limit(LEADER_TIMEOUT_SECONDS):
            await connection.call("follow", name, returns=object)
        while self._leader is connection:
            await asyncio.sleep(PING_INTERVAL_SECONDS)
            async with time_limit(PING_TIMEOUT_SECONDS):
                await connection.call("revision", None, returns=int)

    async def _write(self, write: VolatileWrite) -> Record:
        async with _leader_timeout():
            leader = await self._find_leader()
            if isinstance(leader, PeerConnection):
                if self.durable.is_fenced:
                    raise StoreUnavailable("this server is no longer the leader of the control plane")
                result = await leader.call("write", write, returns=WriteResult)
            else:
                result = await leader.write(write)
        if result.is_written and result.record:
            return result.record
        if result.record and not write.expected and write.value is not None:
            raise KeyExists(result.record)
        raise RevisionMismatch(write.key, result.record)

    async def _find_leader(self) -> VolatilePrimary | PeerConnection:
        await self.changed.until(lambda: self.has_leader)
        assert self._leader is not None
        return self._leader

    async def _own_revision(self) -> int:
        self._primary()
        return await self._memory.revision()

    def _primary(self) -> VolatilePrimary:
        if not isinstance(self._leader, VolatilePrimary):
            raise StoreUnavailable("this server is not the leader of the control plane")
        self._leader.check()
        return self._leader

    def _set_leader(self, leader: VolatilePrimary | PeerConnection | None) -> None:
        self._leader = leader
        self.changed.notify()

    def _store_for(self, key: str) -> Store:
        return self._memory if self.is_volatile(key) else self.durable


@asynccontextmanager
async def _leader_timeout() -> AsyncIterator[None]:
    """Raise StoreUnavailable if the `with` block takes longer than LEADER_TIMEOUT_SECONDS."""
    try:
        async with time_limit(LEADER_TIMEOUT_SECONDS):
            yield
    except TimeoutError as error:
        raise StoreUnavailable(
            f"the store is unavailable: no leading server answered within {LEADER_TIMEOUT_SECONDS:g} s"
        ) from error

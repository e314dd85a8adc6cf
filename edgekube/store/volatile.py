"""
The leader's side of volatile keys, which several servers share without writing them to flash.

The leader orders all writes in its memory and sends each change to the followers. A durable write of such a key
(who holds a Lease) goes to etcd first. Each term has a range of revisions above all earlier ones.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakValueDictionary

import msgspec

from edgekube.api.resource import Durability
from edgekube.store.base import Record, RecordPage, StoreEvent, StoreUnavailable
from edgekube.store.etcd.election import Term
from edgekube.store.etcd.store import RESERVED, EtcdStore
from edgekube.store.memory import MemoryStore
from edgekube.store.peers import PeerConnection

TERM_REVISIONS = 1 << 36
"""Ten years of 200 writes a second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolatileKeys:
    """Which keys are volatile, and what a new leader makes of them."""

    prefixes: tuple[str, ...]
    inherited: tuple[str, ...] = ()
    """Prefixes that are never written durably: a new leader keeps what it has of them."""
    refresh: Callable[[Record], bytes] = lambda record: record.value
    """Returns the value that a new leader begins with, of a record in etcd."""


class VolatileWrite(msgspec.Struct, frozen=True, array_like=True):
    """A put, or without a value a delete."""

    key: str
    value: bytes | None
    expected: int
    durability: Durability


class WriteAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The record that was written, or the current one if the expected revision is another."""

    is_written: bool
    record: Record | None


class VolatilePrimary:
    """Orders the writes of one term in `memory`; everything raises StoreUnavailable when the term may be over."""

    def __init__(self, memory: MemoryStore, durable: EtcdStore, *, term: Term) -> None:
        self._memory = memory
        self._durable = durable
        self.term = term
        self._followers: dict[str, PeerConnection] = {}
        self._stored: set[str] = set()
        """Keys that etcd may have."""
        self._doubtful: set[str] = set()
        """Keys whose last write to etcd has an unknown fate: their next write goes there, whatever its class."""
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def begin(self, keys: VolatileKeys) -> None:
        """Reserve the term's revisions, and fill the memory."""
        reserved = await self._durable.get(RESERVED)
        first = max(int(reserved.value) if reserved else 0, self.term.token.revision) + 1
        await self._durable.put(
            RESERVED, b"%d" % (first + TERM_REVISIONS), expected=reserved.revision if reserved else 0
        )
        records = [
            each for each in (await self._memory.list("")).records if each.key.startswith(keys.inherited)
        ]
        for prefix in set(keys.prefixes) - set(keys.inherited):
            for stored in (await self._durable.list(prefix)).records:
                self._stored.add(stored.key)
                records.append(Record(stored.key, keys.refresh(stored), first, first))
        self._memory.replace(RecordPage(records, first))

    def end(self) -> None:
        """Drop the followers."""
        for follower in self._followers.values():
            follower.close()

    def check(self) -> None:
        """Raise StoreUnavailable unless this server certainly leads."""
        if not self.term.is_valid():
            raise StoreUnavailable("this server is no longer the leader")

    async def add_follower(self, connection: PeerConnection, name: str) -> None:
        """Send a server all records, and from now on each change."""
        if name in self._followers:
            self._followers[name].close()
        connection.notify("replace", await self._memory.list(""))
        self._followers[name] = connection

    async def write(self, write: VolatileWrite) -> WriteAnswer:
        """Write if the key's revision is the expected one."""
        key = write.key
        value = write.value
        async with self._turns.setdefault(key, asyncio.Lock()):
            self.check()
            current = await self._memory.get(key)
            if write.expected != (current.revision if current else 0) or (value is None and current is None):
                return WriteAnswer(is_written=False, record=current)
            is_durable = key in self._stored if value is None else write.durability is not Durability.VOLATILE
            if is_durable or key in self._doubtful:
                await self._store(key, value)
                self.check()
            if value is None:
                record = await self._memory.delete(key, expected=write.expected)
            else:
                record = await self._memory.put(key, value, expected=write.expected)
            for follower in self._followers.values():
                follower.notify("apply", StoreEvent(record, None, deleted=value is None))
            return WriteAnswer(is_written=True, record=record)

    async def _store(self, key: str, value: bytes | None) -> None:
        self._doubtful.add(key)
        self._stored.add(key)
        old = await self._durable.get(key)
        with self._durable.fenced(self.term.token):
            if value is not None:
                await self._durable.put(key, value, expected=old.revision if old else 0)
            elif old is not None:
                await self._durable.delete(key, expected=old.revision)
                self._stored.discard(key)
        self._doubtful.discard(key)

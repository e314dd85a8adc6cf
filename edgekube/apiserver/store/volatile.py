"""Implements volatile keys, which servers share in memory to avoid writing them to disk.

This module runs on the elected leading server. The leader orders all writes in its memory and sends each
change to the other servers. If a write of a volatile key must be durable, such as a new Lease holder, it is
written to etcd first. Each new leader uses revisions above those of all earlier leaders.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakValueDictionary

import msgspec

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, RecordPage, StoreEvent, StoreUnavailable
from edgekube.apiserver.store.etcd.election import Term
from edgekube.apiserver.store.etcd.store import RESERVED_REVISIONS_KEY, TERM_REVISIONS, EtcdStore
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.peers import PeerConnection


@dataclass(frozen=True, slots=True, kw_only=True)
class VolatileKeys:
    """Defines which keys are volatile, which means that they are kept in the servers' memory.

    It also defines how a newly elected leader initializes these keys.
    """

    prefixes: tuple[str, ...]
    inherited: tuple[str, ...] = ()
    """The prefixes that are never written to etcd.

    A new leader keeps its own in-memory copy of these keys.
    """
    refresh: Callable[[Record], bytes] = lambda record: record.value
    """A function that computes a new leader's initial value from the record in etcd."""


class VolatileWrite(msgspec.Struct, frozen=True, array_like=True):
    """A request to write a key that the servers keep in memory. A `value` of None deletes it."""

    key: str
    value: bytes | None
    expected: int
    durability: Durability


class WriteResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of writing an in-memory key.

    It holds the new record, or the key's current record if the expected revision did not match.
    """

    is_written: bool
    record: Record | None


class VolatilePrimary:
    """Runs on the leading server and orders the writes of in-memory keys.

    It copies each write to the other servers. Writes raise StoreUnavailable as soon as this server may have
    lost its leadership.
    """

    def __init__(self, memory: MemoryStore, durable: EtcdStore, *, term: Term) -> None:
        self._memory = memory
        self._durable = durable
        self.term = term
        self._followers: dict[str, PeerConnection] = {}
        self._keys_in_etcd: set[str] = set()
        """The keys that may exist in etcd."""
        self._uncertain_keys: set[str] = set()
        """The keys whose last etcd write has an unknown outcome.

        Their next write goes to etcd regardless of its durability.
        """
        self._key_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def begin(self, keys: VolatileKeys) -> None:
        """Prepare a newly elected leading server to handle writes of the in-memory keys.

        This reserves a range of revisions in etcd and loads the initial records into memory.
        """
        reserved = await self._durable.get(RESERVED_REVISIONS_KEY)
        first = await self._durable.highest_revision() + 1
        await self._durable.put(
            RESERVED_REVISIONS_KEY,
            b"%d" % (first + TERM_REVISIONS),
            expected=reserved.revision if reserved else 0,
        )
        records = [
            each for each in (await self._memory.list("")).records if each.key.startswith(keys.inherited)
        ]
        for prefix in set(keys.prefixes) - set(keys.inherited):
            for stored in (await self._durable.list(prefix)).records:
                self._keys_in_etcd.add(stored.key)
                value = b"" if stored.damage else keys.refresh(stored)
                records.append(Record(stored.key, value, first, first, stored.damage))
        self._memory.replace(RecordPage(records, first))

    def end(self) -> None:
        """Close the connections to all other servers, because this server's leadership has ended."""
        for follower in self._followers.values():
            follower.close()

    def check(self) -> None:
        """Raise StoreUnavailable unless this server is certain that it still leads the servers."""
        if not self.term.is_valid():
            raise StoreUnavailable("this server is no longer the leader of the control plane")

    async def add_follower(self, connection: PeerConnection, name: str) -> None:
        """Send all in-memory records to another server, and then keep sending it every change."""
        if name in self._followers:
            self._followers[name].close()
        connection.notify("replace", await self._memory.list(""))
        self._followers[name] = connection

    async def write(self, write: VolatileWrite) -> WriteResult:
        """Write or delete an in-memory key if it has the expected revision.

        The change is then sent to the other servers.
        """
        key = write.key
        value = write.value
        async with self._key_locks.setdefault(key, asyncio.Lock()):
            self.check()
            current = await self._memory.get(key)
            if write.expected != (current.revision if current else 0) or (value is None and current is None):
                return WriteResult(is_written=False, record=current)
            is_durable = (
                key in self._keys_in_etcd if value is None else write.durability is not Durability.VOLATILE
            )
            if is_durable or key in self._uncertain_keys:
                await self._write_to_etcd(key, value)
                self.check()
            if value is None:
                record = await self._memory.delete(key, expected=write.expected)
            else:
                record = await self._memory.put(key, value, expected=write.expected)
            for follower in self._followers.values():
                follower.notify("apply", StoreEvent(record, None, deleted=value is None))
            return WriteResult(is_written=True, record=record)

    async def _write_to_etcd(self, key: str, value: bytes | None) -> None:
        self._uncertain_keys.add(key)
        self._keys_in_etcd.add(key)
        old = await self._durable.get(key)
        with self._durable.fenced(self.term.token):
            if value is not None:
                await self._durable.put(key, value, expected=old.revision if old else 0)
            elif old is not None:
                await self._durable.delete(key, expected=old.revision)
                self._keys_in_etcd.discard(key)
        self._uncertain_keys.discard(key)

"""Tracks which servers exist and which are alive, and elects one of them as the leader.

Each server holds an etcd lease. The server's key under ALIVE_PREFIX is attached to that lease. The first
server to create LEADER_KEY becomes the leader, and attaches that key to its lease too. Both keys are deleted
when the lease expires. Lease renewals are never written to disk.

Two rules prevent two servers from leading at once. A server treats its lease as expired before etcd does, and
each write of a leader is conditional on LEADER_KEY (fencing).

etcd may also revoke a lease early, when its own Raft leader resumes after a pause (etcd's issue 15247).
Fencing still applies then. The leader's term ends when it sees the deletion or fails to renew the lease.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.apiserver.store.base import (
    Compacted,
    KeyExists,
    Record,
    RevisionMismatch,
    StoreError,
    StoreUnavailable,
)
from edgekube.apiserver.store.etcd.messages import LeaseGrantRequest, LeaseRequest, LeaseResponse
from edgekube.apiserver.store.etcd.store import SERVERS_PREFIX, EtcdStore
from edgekube.lib.aio import Signal, race
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.tasks import TaskGroup, time_limit

log = logging.getLogger(__name__)

KNOWN_PREFIX = f"{SERVERS_PREFIX}known/"
ALIVE_PREFIX = f"{SERVERS_PREFIX}alive/"
LEADER_KEY = f"{SERVERS_PREFIX}leader"
LEASE_SECONDS = 4
"""The lease duration.

It is longer than an etcd election (1 to 2 s). etcd checks for expired leases twice a second.
"""
RENEW_SECONDS = 0.5
REVOKE_SECONDS = 2.0


class ServerIdentity(msgspec.Struct, frozen=True):
    """A server's name and the address at which other servers reach it."""

    name: str
    address: str


@dataclass(slots=True)
class _Lease:
    id: int
    valid_until: float


@dataclass(frozen=True, slots=True)
class Term:
    """The period during which one server is the elected leader.

    `token` is the etcd record that names the leader. The leader's writes succeed only while that record is
    unchanged (fencing).
    """

    token: Record
    is_valid: Callable[[], bool]
    """A function that returns True while it is certain that no other server has become the leader."""


Lead = Callable[[Term], Coroutine[Any, Any, None]]


class Election:
    """Takes part in the leader election for one server and tracks the other servers.

    `changed` is notified whenever `known`, `alive`, `leader` or `has_lease` may have changed.
    """

    def __init__(
        self, store: EtcdStore, identity: ServerIdentity, *, lease_seconds: int = LEASE_SECONDS
    ) -> None:
        self.identity = identity
        self.changed = Signal()
        self.has_lease = False
        """Whether this server holds a lease in etcd. If it does not, its view of the servers may be stale."""
        self._store = store
        self._lease_seconds = lease_seconds
        self._value = msgspec.json.encode(identity)
        self._records: dict[str, Record] = {}

    @property
    def known(self) -> list[ServerIdentity]:
        """All servers that have ever run in this cluster and have not been removed from it."""
        return self._servers_under(KNOWN_PREFIX)

    @property
    def alive(self) -> list[ServerIdentity]:
        """The servers that currently hold an etcd lease, and therefore count as running."""
        return self._servers_under(ALIVE_PREFIX)

    @property
    def others(self) -> list[ServerIdentity]:
        """All known servers except this one."""
        return [each for each in self.known if each != self.identity]

    @property
    def leader(self) -> ServerIdentity | None:
        """The leading server that this server last observed in etcd, or None if there is none."""
        return next(iter(self._servers_under(LEADER_KEY)), None)

    async def observe(self) -> None:
        """Watch etcd until canceled, to track which servers exist, which run and which is the leader."""
        while True:
            with suppress(Compacted, StoreUnavailable):
                page = await self._store.list(SERVERS_PREFIX)
                self._records = {record.key: record for record in page.records}
                self.changed.notify()
                async for events in self._store.watch(SERVERS_PREFIX, after=page.revision):
                    for event in events:
                        self._records[event.record.key] = event.record
                        if event.deleted:
                            del self._records[event.record.key]
                    self.changed.notify()
            await asyncio.sleep(RENEW_SECONDS)

    async def campaign(self, lead: Lead) -> None:
        """Hold an etcd lease and compete to become the leading server until canceled.

        `lead` runs whenever this server is the leader, and is canceled when the leadership ends. etcd accepts
        the writes of `lead` only while this server is still the leader (fencing).
        """
        while True:
            retry_at = time.monotonic() + RENEW_SECONDS
            try:
                await self._hold_lease(lead)
            except* StoreError as errors:
                log.warning(
                    "this server has no lease in etcd and cannot be the leader, retrying: %s",
                    errors.exceptions[0],
                )
            await asyncio.sleep(max(0, retry_at - time.monotonic()))

    async def remember(self, server: ServerIdentity) -> None:
        """Record in etcd that a server belongs to the cluster. Raise StoreError if the write fails."""
        key = KNOWN_PREFIX + server.name
        value = msgspec.json.encode(server)
        old = await self._store.get(key)
        if old is None or old.value != value:
            await self._store.put(key, value, expected=old.revision if old else 0)

    async def forget(self, name: str) -> None:
        """Delete a server from etcd's list of known servers. Raise StoreUnavailable on failure."""
        if record := await self._store.get(KNOWN_PREFIX + name):
            with suppress(RevisionMismatch):
                await self._store.delete(record.key, expected=record.revision)

    async def _hold_lease(self, lead: Lead) -> None:
        requested_at = time.monotonic()
        granted = await self._store.client.call(
            "Lease/LeaseGrant", LeaseGrantRequest(self._lease_seconds), reply=LeaseResponse
        )
        lease = _Lease(granted.id, requested_at + self._lease_seconds)
        self.has_lease = True
        self.changed.notify()
        try:
            await race(self._renew(lease), self._run_for_leader(lease, lead))
        finally:
            lease.valid_until = 0
            self.has_lease = False
            self.changed.notify()
            # Revoke the lease so that the next leader does not have to wait for it to expire.
            with suppress(StoreUnavailable, TimeoutError):
                async with time_limit(REVOKE_SECONDS):
                    await self._store.client.call("Lease/LeaseRevoke", LeaseRequest(lease.id), reply=Message)

    async def _renew(self, lease: _Lease) -> None:
        """Keep renewing this server's etcd lease.

        Raise StoreUnavailable as soon as the lease may have expired.
        """
        # Each attempt runs in its own task. A request to a dying etcd leader gets no response and must not
        # delay the next one.
        async with TaskGroup() as group:
            while (remaining := lease.valid_until - time.monotonic()) > 0:
                group.create_task(self._keep_alive(lease))
                await asyncio.sleep(min(RENEW_SECONDS, remaining))
            raise StoreUnavailable(f"this server's etcd lease was not renewed within {self._lease_seconds} s")

    async def _keep_alive(self, lease: _Lease) -> None:
        requested_at = time.monotonic()
        with suppress(StoreUnavailable):
            response = await self._store.client.call_once(
                "Lease/LeaseKeepAlive", LeaseRequest(lease.id), reply=LeaseResponse
            )
            seconds = min(response.ttl, self._lease_seconds)
            lease.valid_until = max(lease.valid_until, requested_at + seconds) if seconds > 0 else 0

    async def _run_for_leader(self, lease: _Lease, lead: Lead) -> None:
        """Register this server as alive, and wait until it is elected as the leader.

        Then run `lead` until the leadership ends.
        """
        await self.remember(self.identity)
        old = await self._store.get(key := ALIVE_PREFIX + self.identity.name)
        await self._store.put(key, self._value, expected=old.revision if old else 0, lease=lease.id)
        token = await self._acquire_leadership(lease)
        await self.changed.until(lambda: self._records.get(LEADER_KEY) == token)
        with self._store.fenced(token):
            term = Term(token, lambda: time.monotonic() < lease.valid_until)
            await race(lead(term), self.changed.until_changed(lambda: self._records.get(LEADER_KEY), token))

    async def _acquire_leadership(self, lease: _Lease) -> Record:
        while True:
            await self.changed.until(lambda: LEADER_KEY not in self._records)
            with suppress(KeyExists):
                return await self._store.put(LEADER_KEY, self._value, expected=0, lease=lease.id)
            await asyncio.sleep(RENEW_SECONDS)

    def _servers_under(self, prefix: str) -> list[ServerIdentity]:
        # A server writes its own record again if the stored one is damaged.
        keys = sorted(
            key for key, each in self._records.items() if key.startswith(prefix) and not each.damage
        )
        return [msgspec.json.decode(self._records[key].value, type=ServerIdentity) for key in keys]

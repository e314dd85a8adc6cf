"""
Which servers there are, which of them live, and which one leads.

Each server keeps an etcd lease; its key below ALIVE and, if it was first, the key LEADER end with that lease. A
server takes its lease for ended before etcd does, and a leader's writes compare LEADER (fencing). Renewals are not
written to any disk.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.lib.aio import Signal, race
from edgekube.lib.formats.protobuf import Message
from edgekube.store.base import Compacted, KeyExists, Record, RevisionMismatch, StoreError, StoreUnavailable
from edgekube.store.etcd.messages import LeaseGrantRequest, LeaseRequest, LeaseResponse
from edgekube.store.etcd.store import SERVERS, EtcdStore

log = logging.getLogger(__name__)

KNOWN = f"{SERVERS}known/"
ALIVE = f"{SERVERS}alive/"
LEADER = f"{SERVERS}leader"
LEASE_SECONDS = 4
"""Outlasts an election within etcd (1 to 2 s); etcd looks for ended leases twice a second."""
RENEW_SECONDS = 0.5
REVOKE_SECONDS = 2.0


class ServerIdentity(msgspec.Struct, frozen=True):
    """A server's name and the address at which the others reach it."""

    name: str
    address: str


@dataclass(slots=True)
class _Lease:
    id: int
    valid_until: float


@dataclass(frozen=True, slots=True)
class Term:
    """One server's time as the leader; `token` fences its writes."""

    token: Record
    is_valid: Callable[[], bool]
    """Tells whether it is certain that no other server leads yet."""


Lead = Callable[[Term], Coroutine[Any, Any, None]]


class Election:
    """One server's candidacy and view; `changed` tells when `known`, `alive`, `leader` or `has_lease` may be others."""

    def __init__(
        self, store: EtcdStore, identity: ServerIdentity, *, lease_seconds: int = LEASE_SECONDS
    ) -> None:
        self.identity = identity
        self.changed = Signal()
        self.has_lease = False
        """Whether this server is in touch with etcd; else its view may be old."""
        self._store = store
        self._seconds = lease_seconds
        self._value = msgspec.json.encode(identity)
        self._records: dict[str, Record] = {}

    @property
    def known(self) -> list[ServerIdentity]:
        """All servers that ever ran and have not left."""
        return self._below(KNOWN)

    @property
    def alive(self) -> list[ServerIdentity]:
        """The servers that have a lease."""
        return self._below(ALIVE)

    @property
    def leader(self) -> ServerIdentity | None:
        """The leader, as far as this server has heard."""
        return next(iter(self._below(LEADER)), None)

    async def observe(self) -> None:
        """Keep the view up to date until cancelled."""
        while True:
            with suppress(Compacted, StoreUnavailable):
                page = await self._store.list(SERVERS)
                self._records = {record.key: record for record in page.records}
                self.changed.notify()
                async for events in self._store.watch(SERVERS, after=page.revision):
                    for event in events:
                        self._records[event.record.key] = event.record
                        if event.deleted:
                            del self._records[event.record.key]
                    self.changed.notify()
            await asyncio.sleep(RENEW_SECONDS)

    async def campaign(self, lead: Lead) -> None:
        """Be a living server until cancelled; `lead` runs, fenced, during each term, and is cancelled at its end."""
        while True:
            again = time.monotonic() + RENEW_SECONDS
            try:
                await self._hold_lease(lead)
            except* StoreError as errors:
                log.warning("this server has no lease in etcd: %s", errors.exceptions[0])
            await asyncio.sleep(max(0, again - time.monotonic()))

    async def remember(self, server: ServerIdentity) -> None:
        """Put a server into `known`; raises StoreError."""
        key = KNOWN + server.name
        value = msgspec.json.encode(server)
        old = await self._store.get(key)
        if old is None or old.value != value:
            await self._store.put(key, value, expected=old.revision if old else 0)

    async def forget(self, name: str) -> None:
        """Take a server out of `known`; raises StoreUnavailable."""
        if record := await self._store.get(KNOWN + name):
            with suppress(RevisionMismatch):
                await self._store.delete(record.key, expected=record.revision)

    async def _hold_lease(self, lead: Lead) -> None:
        asked = time.monotonic()
        granted = await self._store.client.call(
            "Lease/LeaseGrant", LeaseGrantRequest(self._seconds), reply=LeaseResponse
        )
        lease = _Lease(granted.id, asked + self._seconds)
        self.has_lease = True
        self.changed.notify()
        try:
            await race(self._renew(lease), self._stand(lease, lead))
        finally:
            lease.valid_until = 0
            self.has_lease = False
            self.changed.notify()
            # So that the next leader need not wait.
            with suppress(StoreUnavailable, TimeoutError):
                async with asyncio.timeout(REVOKE_SECONDS):
                    await self._store.client.call("Lease/LeaseRevoke", LeaseRequest(lease.id), reply=Message)

    async def _renew(self, lease: _Lease) -> None:
        """Renew the lease; raises StoreUnavailable when it may have ended."""
        # Each try by itself: one that went to a dying leader of etcd is never answered, and must not hold up the next.
        async with asyncio.TaskGroup() as group:
            while (left := lease.valid_until - time.monotonic()) > 0:
                group.create_task(self._keep_alive(lease))
                await asyncio.sleep(min(RENEW_SECONDS, left))
            raise StoreUnavailable(f"it was not renewed within {self._seconds} s")

    async def _keep_alive(self, lease: _Lease) -> None:
        asked = time.monotonic()
        with suppress(StoreUnavailable):
            answer = await self._store.client.call_once(
                "Lease/LeaseKeepAlive", LeaseRequest(lease.id), reply=LeaseResponse
            )
            seconds = min(answer.ttl, self._seconds)
            lease.valid_until = max(lease.valid_until, asked + seconds) if seconds > 0 else 0

    async def _stand(self, lease: _Lease, lead: Lead) -> None:
        await self.remember(self.identity)
        old = await self._store.get(key := ALIVE + self.identity.name)
        await self._store.put(key, self._value, expected=old.revision if old else 0, lease=lease.id)
        token = await self._win(lease)
        await self.changed.until(lambda: self._records.get(LEADER) == token)
        with self._store.fenced(token):
            term = Term(token, lambda: time.monotonic() < lease.valid_until)
            await race(lead(term), self.changed.until_changed(lambda: self._records.get(LEADER), token))

    async def _win(self, lease: _Lease) -> Record:
        while True:
            await self.changed.until(lambda: LEADER not in self._records)
            with suppress(KeyExists):
                return await self._store.put(LEADER, self._value, expected=0, lease=lease.id)
            await asyncio.sleep(RENEW_SECONDS)

    def _below(self, prefix: str) -> list[ServerIdentity]:
        keys = sorted(key for key in self._records if key.startswith(prefix))
        return [msgspec.json.decode(self._records[key].value, type=ServerIdentity) for key in keys]

"""Tests that a former leader can neither write through its successor nor change the keys of a follower."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.apiserver.store.base import Record, RecordPage, StoreEvent, StoreUnavailable
from edgekube.apiserver.store.etcd.election import Term
from edgekube.apiserver.store.peers import PeerConnection
from edgekube.apiserver.store.replicated import ReplicatedStore
from edgekube.apiserver.store.volatile import VolatileKeys, WriteResult
from tests.support.tasks import running

KEYS = VolatileKeys(prefixes=("/events/",), inherited=("/events/",))
RECORD = Record("/events/a", b"current", 5, 5)

pytestmark = pytest.mark.looptime


class Leader(PeerConnection):
    """A connection to a server that sends one record as its state, and then as a change."""

    def __init__(self, record):
        self.record = record

    async def run(self, methods):
        await methods["replace"][1](self, RecordPage([self.record], 4))
        await methods["apply"][1](self, StoreEvent(self.record, None))
        await asyncio.Event().wait()

    async def call(self, method, argument, *, returns):
        await asyncio.sleep(0.1)
        return WriteResult(is_written=True, record=self.record)


async def test_follower_obeys_one_leader_and_forwards_no_write_of_its_own_former_term():
    etcd = Mock(is_fenced=False)
    store = ReplicatedStore(etcd, KEYS)
    async with running(store.follow(Leader(RECORD), "a")):
        assert await store.put(RECORD.key, b"", expected=5) == RECORD
        await asyncio.wait_for(store.follow(Leader(Record(RECORD.key, b"stale", 3, 3)), "a"), 5)
        assert await store.get(RECORD.key) == RECORD
        etcd.is_fenced = True
        with pytest.raises(StoreUnavailable, match="no longer the leader"):
            await store.put(RECORD.key, b"", expected=5)
    assert not store.has_leader


async def test_leader_without_a_lease_confirms_no_revision():
    store = ReplicatedStore(AsyncMock(highest_revision=AsyncMock(return_value=1)), KEYS)
    has_lease = Mock(return_value=True)
    async with store.leading(Term(RECORD, has_lease)):
        assert await store.sync() == 2
        has_lease.return_value = False
        with pytest.raises(StoreUnavailable, match="no leading server"):
            await store.sync()
    assert not store.has_leader

"""Tests that only the current leader changes the keys in memory, and that a new leader finds them."""

from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, StoreUnavailable
from edgekube.apiserver.store.etcd.election import Term
from edgekube.apiserver.store.etcd.store import RESERVED_REVISIONS_KEY
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.volatile import VolatileKeys, VolatilePrimary, VolatileWrite

KEY = "/leases/a"
TOKEN = Record("/servers/leader", b"", 1, 1)


class Etcd(MemoryStore):
    """A store that requires the leader's token for `KEY`. It calls `after_write` before it responds."""

    token = None

    def after_write(self):
        pass

    async def highest_revision(self):
        reserved = await self.get(RESERVED_REVISIONS_KEY)
        return int(reserved.value) if reserved else 1

    @contextmanager
    def fenced(self, token):
        self.token = token
        yield
        self.token = None

    def apply(self, event):
        assert event.record.key != KEY or self.token == TOKEN
        super().apply(event)
        self.after_write()


class Leader:
    @classmethod
    async def elected(cls, etcd):
        leader = cls()
        leader.has_lease = True
        leader.memory = MemoryStore()
        leader.primary = VolatilePrimary(leader.memory, etcd, term=Term(TOKEN, lambda: leader.has_lease))
        await leader.primary.begin(VolatileKeys(prefixes=("/leases/",)))
        return leader

    async def write(self, value, durability=Durability.VOLATILE):
        current = await self.memory.get(KEY)
        return await self.primary.write(
            VolatileWrite(KEY, value, current.revision if current else 0, durability)
        )


async def test_next_leader_finds_durable_writes_and_deletions_at_higher_revisions():
    etcd = Etcd()
    first = await Leader.elected(etcd)
    await first.write(b"holder", Durability.DURABLE)
    renewed = await first.write(b"renewed")
    assert not (await first.primary.write(VolatileWrite(KEY, b"rival", 0, Durability.DURABLE))).is_written
    second = await Leader.elected(etcd)
    found = await second.memory.get(KEY)
    assert found.value == b"holder"
    assert found.revision > renewed.record.revision
    await second.write(None)
    assert await etcd.get(KEY) is None
    await second.write(b"holder", Durability.DURABLE)
    await second.write(None)
    assert await etcd.get(KEY) is None


async def test_leader_acknowledges_no_write_during_or_after_which_its_lease_ended():
    etcd = Etcd()
    leader = await Leader.elected(etcd)
    await leader.write(b"first")
    etcd.after_write = lambda: setattr(leader, "has_lease", False)
    for durability in (Durability.DURABLE, Durability.VOLATILE):
        with pytest.raises(StoreUnavailable, match="no longer the leader"):
            await leader.write(b"late", durability)
    assert (await leader.memory.get(KEY)).value == b"first"


async def test_renewal_overwrites_a_write_whose_response_was_lost():
    def lose_response():
        raise StoreUnavailable("timeout")

    etcd = Etcd()
    leader = await Leader.elected(etcd)
    etcd.after_write = lose_response
    with pytest.raises(StoreUnavailable, match="timeout"):
        await leader.write(b"rival", Durability.DURABLE)
    del etcd.after_write
    await leader.write(b"holder")
    assert (await etcd.get(KEY)).value == b"holder"


async def test_follower_receives_existing_records_and_then_writes_and_deletions():
    leader = await Leader.elected(Etcd())
    await leader.write(b"1")
    follower = MemoryStore()
    connection = SimpleNamespace(notify=lambda method, argument: getattr(follower, method)(argument))
    await leader.primary.add_follower(connection, "server2")
    assert (await follower.get(KEY)).value == b"1"
    await leader.write(b"2")
    assert (await follower.get(KEY)).value == b"2"
    await leader.write(None)
    assert await follower.get(KEY) is None


async def test_new_leader_keeps_only_the_inherited_keys_in_its_memory():
    memory = MemoryStore()
    for key in (KEY, "/events/a"):
        await memory.put(key, b"old", expected=0)
    primary = VolatilePrimary(memory, Etcd(), term=Term(TOKEN, lambda: True))
    await primary.begin(VolatileKeys(prefixes=("/leases/", "/events/"), inherited=("/events/",)))
    assert [record.key for record in (await memory.list("")).records] == ["/events/a"]


async def test_only_an_existing_key_can_be_deleted():
    leader = await Leader.elected(Etcd())
    assert [(await leader.write(value)).is_written for value in (b"1", None, None)] == [True, True, False]


async def test_deletion_can_be_repeated_after_its_response_was_lost():
    etcd = Etcd()
    leader = await Leader.elected(etcd)
    await leader.write(b"holder", Durability.DURABLE)
    etcd.after_write = Mock(side_effect=StoreUnavailable("timeout"))
    with pytest.raises(StoreUnavailable, match="timeout"):
        await leader.write(None)
    await leader.write(None)
    assert await leader.memory.get(KEY) is None


async def test_damaged_record_does_not_stop_a_new_leader():
    etcd = Etcd([Record(KEY, b"", 1, 1, "wrong checksum"), Record("/leases/b", b"1", 1, 1)])
    memory = MemoryStore()
    primary = VolatilePrimary(memory, etcd, term=Term(TOKEN, lambda: True))
    await primary.begin(
        VolatileKeys(prefixes=("/leases/",), refresh=lambda old: b"%d" % (int(old.value) + 1))
    )
    assert (await memory.get(KEY)).damage == "wrong checksum"
    assert (await memory.get("/leases/b")).value == b"2"


async def test_connection_that_will_receive_no_more_changes_is_closed():
    leader = await Leader.elected(Etcd())
    connections = [Mock(), Mock()]
    for connection in connections:
        await leader.primary.add_follower(connection, "server2")
    assert [each.close.called for each in connections] == [True, False]
    leader.primary.end()
    assert connections[1].close.called

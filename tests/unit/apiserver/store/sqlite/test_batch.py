"""Tests that sharing a commit weakens neither the durability nor the precondition of a write."""

import pytest

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, RevisionMismatch
from edgekube.apiserver.store.sqlite.batch import PendingWrite, plan_batch

STORED = {key: Record(key, b"old", 2, 1) for key in "ab"}


def plan(*writes):
    return plan_batch(writes, 2, volatile={}.get, stored=STORED.get)


@pytest.mark.parametrize("value", [b"new", None])
@pytest.mark.parametrize("durability", [Durability.SOFT, Durability.DEFERRED, Durability.VOLATILE])
def test_one_durable_write_makes_the_commit_synced(value, durability):
    durable = PendingWrite("a", value, 2, Durability.DURABLE, None)
    other = PendingWrite("b", value, 2, durability, None)
    assert not plan(other).synced
    for batch in (plan(durable, other), plan(other, durable)):
        assert batch.synced
        assert "a" in batch.disk
        assert batch.memory["a"] is None
        assert STORED["a"] in batch.replaced


@pytest.mark.parametrize("durability", Durability)
def test_second_write_with_the_same_precondition_fails(durability):
    write = PendingWrite("a", b"new", 2, durability, None)
    batch = plan(write, write)
    first, second = batch.outcomes
    assert first.change.record == Record("a", b"new", 3, 1)
    assert isinstance(second.error, RevisionMismatch)
    assert batch.deferred == ["a"] * (durability is Durability.DEFERRED)

"""Tests that a watch never skips a change silently."""

import asyncio
import sys

import pytest

from edgekube.apiserver.store.base import Compacted, Record, StoreEvent
from edgekube.apiserver.store.watch_history import WatchHistory


def publish(history, *revisions):
    history.publish([StoreEvent(Record("/a/b", b"", each, 1), None) for each in revisions], revisions[-1])


@pytest.mark.looptime
@pytest.mark.parametrize(
    "lose_changes", [lambda history: history.restart(9), lambda history: publish(history, 4, 5, 6)]
)
async def test_lost_changes_end_open_watches_and_refuse_old_revisions(lose_changes):
    history = WatchHistory(1, changes=2)
    watch = history.watch("/a/", after=2)
    loop = asyncio.get_running_loop()
    loop.call_later(1, publish, history, 2, 3)
    assert [event.record.revision for event in await anext(watch)] == [3]
    loop.call_later(1, lose_changes, history)
    for each in (watch, history.watch("/a/", after=3)):
        with pytest.raises(Compacted):
            await asyncio.wait_for(anext(each), 5)
    with pytest.raises(Compacted):
        history.check(3)
    with pytest.raises(Compacted):
        history.list_at([], "/a/", current_revision=6, target_revision=3)


def test_history_is_limited_in_bytes():
    history = WatchHistory(1, size=10)
    history.publish([StoreEvent(Record("/a/b", b"1234", each, 1), None) for each in (2, 3, 4)], 4)
    assert history.compacted_revision == 2


@pytest.mark.looptime
async def test_watch_of_a_partial_name_receives_only_its_changes():
    history = WatchHistory(1)
    changes = [StoreEvent(Record("/a/one", b"", 2, 2), None), StoreEvent(Record("/a/two", b"", 3, 3), None)]
    asyncio.get_running_loop().call_later(1, history.publish, changes, 3)
    asyncio.get_running_loop().call_later(2, history.close)
    assert [batch async for batch in history.watch("/a/t", after=1)] == [changes[1:]]


@pytest.mark.looptime
async def test_watch_continues_after_another_one_of_its_prefix_has_ended():
    history = WatchHistory(1)
    publish(history, 2)
    ended, remaining = (history.watch("/a/", after=1) for _ in range(2))
    assert await anext(ended) == await anext(remaining)
    await ended.aclose()
    publish(history, 3)
    assert [event.record.revision for event in await asyncio.wait_for(anext(remaining), 5)] == [3]
    await remaining.aclose()


def test_changes_from_before_a_restart_never_lower_the_compacted_revision():
    history = WatchHistory(1, changes=2)
    publish(history, 2, 3)
    history.restart(9)
    publish(history, 10)
    assert history.compacted_revision == 9


def test_events_after_a_revision_are_complete_or_refused():
    history = WatchHistory(1, changes=3)
    publish(history, 2, 3, 4, 5)
    assert [event.record.revision for event in history.events_after(3)] == [4, 5]
    with pytest.raises(Compacted):
        history.events_after(1)


def test_byte_limit_counts_previous_values_but_not_the_changes_from_before_a_restart():
    history = WatchHistory(1, size=10)
    previous = Record("/a/b", b"1234", 2, 2)
    history.publish([StoreEvent(previous, None)], 2)
    history.restart(4)
    history.publish([StoreEvent(Record("/a/b", b"", each, 2), previous) for each in (5, 6, 7)], 7)
    assert history.compacted_revision == 5


async def test_ended_watch_does_not_keep_later_changes_in_memory():
    history = WatchHistory(1)
    publish(history, 2)
    watch = history.watch("/a/", after=1)
    await anext(watch)
    await watch.aclose()
    event = StoreEvent(Record("/a/b", b"", 3, 1), None)
    references = sys.getrefcount(event)
    history.publish([event], 3)
    history.restart(3)
    remaining = sys.getrefcount(event)
    assert remaining == references

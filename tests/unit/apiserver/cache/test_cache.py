"""Tests of the watch cache: entries, paginated lists, watches and recovery from store failures."""

import asyncio
import contextlib
import json
import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import Expired
from edgekube.api.resource import Durability, Key
from edgekube.api.selectors import parse_fields, parse_labels
from edgekube.apiserver.cache import EventType, SelectableField, WatchCache, entry_decoder, with_revision
from edgekube.apiserver.cache.event import WatchEvent
from edgekube.apiserver.cache.fanout import WatcherQueue
from edgekube.apiserver.cache.watch_cache import WatcherIndex
from edgekube.apiserver.cache.watcher import Watcher, WatchFilter
from edgekube.apiserver.store.base import Compacted, Record, RecordPage, StoreUnavailable
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.sqlite import SqliteStore
from tests.support.pods import pod_manifest

PODS = "/registry/pods/"
SELECTABLE = {
    "spec.nodeName": SelectableField("spec.nodeName"),
    "status.phase": SelectableField("status.phase"),
    "spec.hostNetwork": SelectableField("spec.hostNetwork", "false"),
    "spec.priority": SelectableField("spec.priority"),
}


def pod(name, namespace="default", *, labels=None, node="", phase="", **spec):
    metadata = {"namespace": namespace, "uid": f"uid-{name}", **({"labels": labels} if labels else {})}
    spec = {**({"nodeName": node} if node else {}), **spec}
    return msgspec.json.encode(
        pod_manifest(name, spec, status={"phase": phase} if phase else None, **metadata)
    )


class CacheHarness:
    """A store and a watch cache of its pods. Like the registry, each write waits for the cache."""

    def __init__(self, store, cache):
        self.store = store
        self.cache = cache

    async def put(self, name, namespace="default", **shape):
        key = f"{PODS}{namespace}/{name}"
        current = await self.store.get(key)
        expected = current.revision if current else 0
        record = await self.store.put(key, pod(name, namespace, **shape), expected=expected)
        await self.cache.wait_for(record.revision)
        return record.revision

    async def delete(self, name, namespace="default"):
        key = f"{PODS}{namespace}/{name}"
        record = await self.store.delete(key, expected=(await self.store.get(key)).revision)
        await self.cache.wait_for(record.revision)
        return record.revision


@contextlib.asynccontextmanager
async def running(store, **options):
    cache = WatchCache(store, PODS, entry_decoder(SELECTABLE), **options)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(cache.run())
        await cache.ready.wait()
        yield CacheHarness(store, cache)
        task.cancel()


@pytest.fixture
async def harness():
    async with running(MemoryStore()) as harness:
        yield harness


async def drain(watcher):
    """Return the pending events of the watcher as (type, name, revision) tuples."""
    events = []
    while True:
        waiting = asyncio.ensure_future(watcher.batch())
        await asyncio.sleep(0)
        if not waiting.done():
            waiting.cancel()
            return events
        events += [(event.type.value, event.entry.name, event.entry.revision) for event in waiting.result()]


# ---- entries ----


async def test_watch_cache_entry_has_the_labels_and_fields_that_selectors_need():
    value = pod("a", labels={"app": "web"}, node="n1", phase="Running", hostNetwork=True, priority=7)
    entry = entry_decoder(SELECTABLE)(Record(f"{PODS}default/a", value, 7, 5))
    assert (entry.key, entry.path, entry.uid) == (Key("default", "a"), "default/a", "uid-a")
    assert (entry.revision, entry.created, entry.labels) == (7, 5, {"app": "web"})
    assert entry.fields == {
        "metadata.name": "a",
        "metadata.namespace": "default",
        "spec.nodeName": "n1",
        "status.phase": "Running",
        "spec.hostNetwork": "true",
        "spec.priority": "7",
    }
    tree = json.loads(entry.raw)
    assert tree["metadata"].pop("resourceVersion") == "7"
    assert tree == json.loads(value)


async def test_watch_cache_uses_defaults_for_missing_field_selector_fields():
    entry = entry_decoder(SELECTABLE)(Record("/registry/nodes/n", b'{"metadata":{"name":"n"}}', 7, 5))
    assert entry.path == "n"
    assert entry.fields["spec.nodeName"] == ""
    assert entry.fields["spec.hostNetwork"] == "false"


@pytest.mark.parametrize("value", [b"", b"[]", b'{"metadata":[]}', b'{"metadata":{"name":1}}', b"\xff"])
async def test_watch_cache_rejects_stored_values_that_are_not_json_objects(value):
    with pytest.raises(msgspec.MsgspecError):
        entry_decoder(SELECTABLE)(Record("/k", value, 1, 1))


NESTED = st.recursive(
    st.one_of(st.text(alphabet='ab"\\{}[]:,metadata', max_size=12), st.integers(), st.none()),
    lambda inner: st.one_of(
        st.lists(inner, max_size=2),
        st.dictionaries(st.sampled_from(["metadata", "x", "resourceVersion"]), inner, max_size=2),
    ),
    max_leaves=6,
)
MEMBERS = st.dictionaries(st.sampled_from(["kind", "apiVersion", "spec", "data"]), NESTED, max_size=4)
METADATA = st.dictionaries(st.sampled_from(["name", "labels", "annotations"]), NESTED, max_size=3)


@given(MEMBERS, METADATA, st.randoms(use_true_random=False), st.integers(1, 2**63), st.booleans())
def test_watch_cache_can_set_resource_version_in_any_encoded_json_object(
    members, metadata, rng, revision, spaced
):
    names = [*members, "metadata"]
    rng.shuffle(names)
    tree = {name: (metadata if name == "metadata" else members[name]) for name in names}
    value = json.dumps(tree).encode() if spaced else msgspec.json.encode(tree)
    expected = {**tree, "metadata": {**metadata, "resourceVersion": str(revision)}}
    once = with_revision(value, revision - 1)
    assert json.loads(with_revision(value, revision)) == expected
    assert json.loads(with_revision(once, revision)) == expected
    assert once.count(b'"resourceVersion":"%d"' % (revision - 1)) == 1


def test_setting_resource_version_in_compact_json_leaves_all_other_bytes_unchanged():
    value = pod("a")
    assert with_revision(value, 7) == value.replace(b'"metadata":{', b'"metadata":{"resourceVersion":"7",')
    assert with_revision(with_revision(value, 7), 123) == with_revision(value, 123)
    assert with_revision(b'{"metadata":{}}', 7) == b'{"metadata":{"resourceVersion":"7"}}'
    assert (
        with_revision(b'{"metadata":{"resourceVersion":"7"}}', 8) == b'{"metadata":{"resourceVersion":"8"}}'
    )


# ---- reading ----


async def test_watch_cache_loads_valid_objects_under_its_key_prefix_at_startup(tmp_path):
    store = SqliteStore(tmp_path / "state.db")
    try:
        await store.put(f"{PODS}default/a", pod("a"), expected=0)
        await store.put(f"{PODS}default/broken", b"{", expected=0)
        await store.put("/registry/podsandmore/default/x", pod("x"), expected=0)
        async with running(store) as harness:
            assert len(harness.cache) == 1
            assert harness.cache.get("default", "a").name == "a"
            assert harness.cache.revision == await store.revision()
    finally:
        await store.close()


async def test_watch_cache_reflects_completed_writes_and_deletes(harness):
    revision = await harness.put("a")
    assert harness.cache.get("default", "a").revision == revision == harness.cache.revision
    assert harness.cache.get("other", "a") is None
    await harness.delete("a")
    assert harness.cache.get("default", "a") is None
    await harness.cache.wait_for(revision)


async def test_watch_cache_returns_list_pages_in_key_order(harness):
    for namespace, name in [("b", "x"), ("a", "y"), ("a-b", "z"), ("a", "x"), ("b", "a")]:
        await harness.put(name, namespace)
    everything = [entry.path for entry in harness.cache.page().entries]
    assert everything == sorted(everything)
    assert len(everything) == 5
    assert [entry.path for entry in harness.cache.page("a").entries] == ["a/x", "a/y"]
    assert harness.cache.page("none").entries == []
    found = []
    after = ""
    while True:
        page = harness.cache.page(limit=2, after=after)
        found += [entry.path for entry in page.entries]
        assert page.remaining == (5 - len(found) if page.next else None)
        if not page.next:
            break
        after = page.next
    assert found == everything
    assert harness.cache.page("a", limit=1, after="a/x").next == ""


async def test_watch_cache_filters_list_pages_by_label_and_field_selectors(harness):
    for index in range(6):
        await harness.put(f"p{index}", labels={"parity": str(index % 2)}, node=f"n{index % 3}")
    odd = harness.cache.page(labels=parse_labels("parity=1"))
    assert [entry.name for entry in odd.entries] == ["p1", "p3", "p5"]
    both = harness.cache.page(labels=parse_labels("parity=1"), fields=parse_fields("spec.nodeName=n0"))
    assert [entry.name for entry in both.entries] == ["p3"]
    first = harness.cache.page(labels=parse_labels("parity=1"), limit=2)
    assert (first.next, first.remaining) == ("default/p3", None)
    named = harness.cache.page("default", fields=parse_fields("metadata.name=p2"))
    assert [entry.name for entry in named.entries] == ["p2"]
    assert not harness.cache.page("other", fields=parse_fields("metadata.name=p2")).entries
    assert [entry.name for entry in harness.cache.page(fields=parse_fields("metadata.name=p2")).entries] == [
        "p2"
    ]


async def test_later_list_pages_are_read_at_the_revision_of_the_first_page(harness):
    for name in "abc":
        await harness.put(name)
    first = harness.cache.page(limit=1)
    before = [(entry.name, entry.revision) for entry in harness.cache.page().entries]
    await harness.delete("b")
    await harness.put("aa")
    await harness.put("c", phase="Running")
    await harness.put("c", phase="Failed")
    second = harness.cache.page(limit=1, after=first.next, at=first.revision)
    third = harness.cache.page(limit=5, after=second.next, at=first.revision)
    pages = [*first.entries, *second.entries, *third.entries]
    assert [(entry.name, entry.revision) for entry in pages] == before
    assert {first.revision, second.revision, third.revision} == {first.revision}
    assert [entry.name for entry in harness.cache.page().entries] == ["a", "aa", "c"]
    then = harness.cache.page("default", fields=parse_fields("metadata.name=b"), at=first.revision)
    assert [entry.name for entry in then.entries] == ["b"]


async def test_list_page_at_a_revision_older_than_the_watch_cache_history_raises_expired():
    async with running(MemoryStore(), window=2) as harness:
        await harness.put("a")
        then = harness.cache.revision
        for phase in "xyz":
            await harness.put("a", phase=phase)
        with pytest.raises(Expired):
            harness.cache.page(at=then)


# ---- watching ----


async def test_watch_event_is_encoded_as_json_once_for_all_watchers(harness):
    with (
        harness.cache.watch(harness.cache.revision) as one,
        harness.cache.watch(harness.cache.revision) as two,
    ):
        revision = await harness.put("a")
        (first,) = await one.batch()
        (second,) = await two.batch()
    assert first.frame is second.frame
    assert first.frame.endswith(b"}\n")
    event = json.loads(first.frame)
    assert event["type"] == "ADDED"
    assert event["object"]["metadata"] == {
        "name": "a",
        "namespace": "default",
        "uid": "uid-a",
        "resourceVersion": str(revision),
    }


async def test_watch_cache_calls_the_callback_of_a_watcher_only_while_the_watcher_is_waiting_for_events(
    harness,
):
    received = []
    with harness.cache.watch(harness.cache.revision) as watcher:
        watcher.deliver_to(lambda events: received.extend(event.entry.name for event in events))
        await harness.put("a")
        assert received == []
        assert [event.entry.name for event in await watcher.batch()] == ["a"]
        waiting = asyncio.ensure_future(watcher.batch())
        await asyncio.sleep(0)
        await harness.put("b")
        assert received == ["b"]
        assert not waiting.done()
        waiting.cancel()


async def test_store_write_returns_before_the_watch_cache_has_notified_all_watchers(harness):
    received = [[] for _ in range(100)]
    names = ["a", "b", "c"]
    async with contextlib.AsyncExitStack() as stack:
        for inbox in received:
            watcher = stack.enter_context(harness.cache.watch(harness.cache.revision))
            watcher.deliver_to(lambda events, inbox=inbox: inbox.extend(event.entry.name for event in events))
            stack.callback(asyncio.ensure_future(watcher.batch()).cancel)
        await asyncio.sleep(0)
        await harness.put("a")
        assert ["a"] in received
        assert [] in received
        for name in names[1:]:
            await harness.put(name)
        async with asyncio.timeout(20):
            while received != [names] * 100:
                await asyncio.sleep(0.001)


async def test_watch_cache_pauses_after_a_delivery_for_twice_its_duration_and_batches_new_events():
    now = [0.0]
    received = []

    def sink(events):
        now[0] += 0.001
        received.append(events)

    fanout = WatcherQueue(lambda: now[0])
    watcher = Watcher(
        WatchFilter(), initial=(), limit=9, fanout=fanout, current=lambda: 0, close=lambda _: None
    )
    watcher.deliver_to(sink)
    waiting = asyncio.ensure_future(watcher.batch())
    await asyncio.sleep(0)
    entry = entry_decoder()(Record(key="k", value=b'{"metadata":{}}', revision=1, create_revision=1))
    a, b, c, d = (WatchEvent(EventType.ADDED, entry) for _ in range(4))
    for event in (a, b, c):
        watcher.offer(event)
        fanout.start()
    assert received == [[a]]
    async with asyncio.timeout(20):
        while len(received) == 1:
            await asyncio.sleep(0.001)
    assert received == [[a], [b, c]]
    now[0] += 0.002
    watcher.offer(d)
    fanout.start()
    assert received[2:] == [[d]]
    waiting.cancel()


async def test_watch_cache_keeps_delivering_events_promptly_after_one_very_slow_delivery():
    now = [0.0]
    served = asyncio.Event()
    fanout = WatcherQueue(lambda: now[0])
    fanout.add(lambda: now.insert(0, 3600.0))
    fanout.start()
    fanout.add(served.set)
    fanout.start()
    async with asyncio.timeout(20):
        await served.wait()


async def test_error_in_one_watcher_does_not_block_other_watchers():
    fanout = WatcherQueue(lambda: 0.0)
    served = asyncio.Event()
    fanout.add([].pop)
    fanout.add(served.set)
    with pytest.raises(IndexError):
        fanout.start()
    async with asyncio.timeout(20):
        await served.wait()
    served.clear()
    fanout.add(served.set)
    fanout.start()
    assert served.is_set()


async def test_watch_from_a_revision_delivers_all_later_events(harness):
    first = await harness.put("a")
    second = await harness.put("a", phase="Running")
    with harness.cache.watch(first) as watcher:
        third = await harness.delete("a")
        assert await drain(watcher) == [("MODIFIED", "a", second), ("DELETED", "a", third)]
        assert watcher.revision == third


async def test_deleted_event_contains_the_last_state_of_the_object(harness):
    with harness.cache.watch(harness.cache.revision) as watcher:
        await harness.put("a", phase="Running")
        revision = await harness.delete("a")
        event = json.loads((await watcher.batch())[-1].frame)
    assert event["type"] == "DELETED"
    assert event["object"]["status"] == {"phase": "Running"}
    assert event["object"]["metadata"]["resourceVersion"] == str(revision)


async def test_watch_without_revision_first_sends_existing_objects_in_several_batches(harness):
    names = [f"p{index:03}" for index in range(600)]
    for name in names:
        await harness.put(name)
    start = harness.cache.revision
    with harness.cache.watch(None) as watcher:
        await harness.put("p000", phase="Running")
        found = []
        sizes = []
        while not watcher.synced:
            batch = await watcher.batch()
            sizes.append(len(batch))
            found += batch
        assert [event.entry.name for event in found] == names
        assert {event.type for event in found} == {EventType.ADDED}
        assert max(sizes) < 600
        assert watcher.revision == start
        assert await drain(watcher) == [("MODIFIED", "p000", start + 1)]
        assert watcher.revision == start + 1


async def test_watch_of_an_empty_cache_finishes_its_initial_events_immediately(harness):
    with harness.cache.watch(None) as watcher:
        assert watcher.synced
        assert await drain(watcher) == []


async def test_watch_sends_added_and_deleted_when_object_enters_and_leaves_label_selector(harness):
    with harness.cache.watch(harness.cache.revision, labels=parse_labels("app=web")) as watcher:
        await harness.put("a", labels={"app": "db"})
        entered = await harness.put("a", labels={"app": "web"})
        changed = await harness.put("a", labels={"app": "web"}, phase="Running")
        left = await harness.put("a", labels={"app": "db"}, phase="Failed")
        await harness.put("a", labels={"app": "db"}, phase="Gone")
        batch = await watcher.batch()
        again = await harness.put("a", labels={"app": "web"})
        gone = await harness.delete("a")
        assert await drain(watcher) == [("ADDED", "a", again), ("DELETED", "a", gone)]
    assert [(event.type.value, event.entry.revision) for event in batch] == [
        ("ADDED", entered),
        ("MODIFIED", changed),
        ("DELETED", left),
    ]
    shown = json.loads(batch[-1].frame)["object"]
    assert shown["metadata"]["labels"] == {"app": "web"}
    assert shown["status"] == {"phase": "Running"}
    assert shown["metadata"]["resourceVersion"] == str(left)


async def test_watch_sends_added_and_deleted_when_object_enters_and_leaves_field_selector(harness):
    """A kubelet sees these events when a pod is bound to its node."""
    with (
        harness.cache.watch(harness.cache.revision, fields=parse_fields("spec.nodeName=n1")) as own_node,
        harness.cache.watch(harness.cache.revision, fields=parse_fields("spec.nodeName=n2")) as other,
        harness.cache.watch(harness.cache.revision, fields=parse_fields("spec.nodeName=")) as unbound,
        harness.cache.watch(harness.cache.revision, fields=parse_fields("spec.nodeName!=n1")) as elsewhere,
    ):
        created = await harness.put("a")
        bound = await harness.put("a", node="n1")
        deleted = await harness.delete("a")
        assert await drain(own_node) == [("ADDED", "a", bound), ("DELETED", "a", deleted)]
        assert await drain(other) == []
        assert await drain(unbound) == [("ADDED", "a", created), ("DELETED", "a", bound)]
        assert await drain(elsewhere) == [("ADDED", "a", created), ("DELETED", "a", bound)]


async def test_watch_is_filtered_by_namespace_and_name(harness):
    with (
        harness.cache.watch(harness.cache.revision, namespace="x") as namespace,
        harness.cache.watch(harness.cache.revision, namespace="x", name="b") as one,
        harness.cache.watch(
            harness.cache.revision, namespace="x", fields=parse_fields("metadata.name=b")
        ) as field,
    ):
        await harness.put("b", "y")
        a = await harness.put("a", "x")
        b = await harness.put("b", "x")
        assert await drain(namespace) == [("ADDED", "a", a), ("ADDED", "b", b)]
        assert await drain(one) == await drain(field) == [("ADDED", "b", b)]
    with (
        harness.cache.watch(None, namespace="x", name="b") as one,
        harness.cache.watch(None, namespace="x", name="z") as none,
    ):
        assert await drain(one) == [("ADDED", "b", b)]
        assert await drain(none) == []


async def test_pod_change_is_not_matched_against_watches_that_select_other_nodes(harness):
    index = WatcherIndex()
    closed = []

    def watcher(text):
        chosen = WatchFilter(fields=parse_fields(text))
        return Watcher(
            chosen, initial=(), limit=1, fanout=WatcherQueue(), current=lambda: 0, close=closed.append
        )

    everything, *nodes = [watcher(""), *(watcher(f"spec.nodeName=n{number}") for number in range(100))]
    twin = watcher("spec.nodeName=n7")
    for each in (everything, *nodes, twin):
        index.add(each)
    await harness.put("a", node="n7")
    old = harness.cache.get("default", "a")
    await harness.put("a", node="n8")
    new = harness.cache.get("default", "a")
    assert [list(group) for _, group in index.candidates(old, None)] == [[everything], [nodes[7], twin]]
    assert [list(group) for _, group in index.candidates(old, old)] == [[everything], [nodes[7], twin]]
    assert [list(group) for _, group in index.candidates(new, old)] == [
        [everything],
        [nodes[8]],
        [nodes[7], twin],
    ]
    for each in (everything, *nodes):
        index.remove(each)
        index.remove(each)
    assert [list(group) for _, group in index.candidates(new, old)] == [[twin]]


async def test_watch_from_a_revision_outside_the_history_window_raises_expired():
    async with running(MemoryStore(), window=3) as harness:
        start = harness.cache.revision
        revisions = [await harness.put("a", phase=str(index)) for index in range(4)]
        with pytest.raises(Expired, match=f"too old resource version: {start}"):
            harness.cache.watch(start)
        with harness.cache.watch(revisions[0]) as watcher:
            assert [revision for _, _, revision in await drain(watcher)] == revisions[1:]


async def test_watch_cache_history_is_limited_by_size_in_bytes():
    async with running(MemoryStore(), window_bytes=10_000) as harness:
        start = harness.cache.revision
        for index in range(5):
            await harness.put("a", phase=str(index) * 3000)
        with pytest.raises(Expired):
            harness.cache.watch(start)
        harness.cache.watch(harness.cache.revision).close()


async def test_slow_watcher_expires_when_its_buffer_overflows():
    async with running(MemoryStore(), buffer=3) as harness:
        with (
            harness.cache.watch(harness.cache.revision) as slow,
            harness.cache.watch(harness.cache.revision) as quick,
        ):
            for index in range(4):
                await harness.put("a", phase=str(index))
                assert len(await drain(quick)) == 1
            with pytest.raises(Expired):
                await slow.batch()


async def test_closing_a_watch_cache_watcher_ends_iteration_over_its_events(harness):
    watcher = harness.cache.watch(harness.cache.revision)
    seen = []

    async def read():
        seen.extend([event.entry.name async for event in watcher])

    reader = asyncio.ensure_future(read())
    await harness.put("a")
    await asyncio.sleep(0)
    watcher.close()
    watcher.close()
    await reader
    await harness.put("b")
    assert seen == ["a"]


async def test_waking_a_watch_cache_watcher_that_has_no_events_returns_an_empty_event_list(harness):
    with harness.cache.watch(harness.cache.revision) as watcher:
        waiting = asyncio.ensure_future(watcher.batch())
        await asyncio.sleep(0)
        watcher.wake()
        assert await waiting == []
        revision = await harness.put("a")
        assert await drain(watcher) == [("ADDED", "a", revision)]


async def test_cancelling_the_wait_for_a_watch_batch_loses_no_event(harness):
    with harness.cache.watch(harness.cache.revision) as watcher:
        waiting = asyncio.ensure_future(watcher.batch())
        await asyncio.sleep(0)
        waiting.cancel()
        revision = await harness.put("a")
        assert await drain(watcher) == [("ADDED", "a", revision)]


async def replay(watcher, seen):
    async for event in watcher:
        seen.append(event)


@pytest.mark.parametrize("adapter", ["memory", "sqlite"])
async def test_watchers_get_every_event_once_and_in_order_with_concurrent_writers(adapter, tmp_path):
    """Watchers that start at different times must all receive the same events in the same order."""
    store = MemoryStore() if adapter == "memory" else SqliteStore(tmp_path / "state.db")
    rng = random.Random(3)
    try:
        async with running(store) as harness:
            start = harness.cache.revision
            histories = []
            watchers = []
            readers = []

            def watch():
                watchers.append(harness.cache.watch(start))
                histories.append([])
                if len(watchers) % 2:
                    watchers[-1].deliver_to(histories[-1].extend)
                readers.append(asyncio.ensure_future(replay(watchers[-1], histories[-1])))

            async def write(index):
                revision = 0
                for _ in range(20):
                    key = f"{PODS}default/p{index}"
                    durability = rng.choice(list(Durability))
                    if revision and rng.random() < 0.3:
                        await store.delete(key, expected=revision, durability=durability)
                        revision = 0
                    else:
                        record = await store.put(
                            key, pod(f"p{index}"), expected=revision, durability=durability
                        )
                        revision = record.revision
                    if rng.random() < 0.1:
                        watch()

            watch()
            await asyncio.gather(*(write(index) for index in range(8)))
            await harness.cache.wait_for(await store.revision())
            for _ in range(3):
                await asyncio.sleep(0)
            for watcher in watchers:
                watcher.close()
            await asyncio.gather(*readers)
            first = [(event.type, event.entry.name, event.entry.revision) for event in histories[0]]
            assert len(first) == 160
            assert [revision for _, _, revision in first] == sorted({revision for _, _, revision in first})
            for history in histories:
                assert [(event.type, event.entry.name, event.entry.revision) for event in history] == first
            alive = {}
            for kind, name, revision in first:
                assert (kind is EventType.ADDED) == (name not in alive)
                alive[name] = revision
                if kind is EventType.DELETED:
                    del alive[name]
            assert {entry.name: entry.revision for entry in harness.cache.page().entries} == alive
    finally:
        await store.close()


# ---- store failures ----


class InterruptibleStore:
    """A store wrapper whose watch raises the error in `broken` once."""

    def __init__(self, store):
        self._store = store
        self.broken = None
        self.lists = 0

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def list(self, prefix, *, limit=0):
        self.lists += not limit
        return await self._store.list(prefix, limit=limit)

    async def watch(self, prefix, *, after):
        async for batch in self._store.watch(prefix, after=after):
            if self.broken is not None:
                error = self.broken
                self.broken = None
                raise error
            yield batch


async def test_all_watches_expire_when_the_watch_cache_must_reload_from_the_store():
    """The cache falls behind the store's history, so the events in between are unknown."""
    store = InterruptibleStore(MemoryStore(changes=2))
    async with running(store) as harness:
        kept = await harness.put("kept")
        gone = await harness.put("gone")
        other = await harness.put("other")
        before = harness.cache.revision
        with harness.cache.watch(before) as watcher, harness.cache.watch(None, name="kept") as fresh:
            put = store._store.put
            delete = store._store.delete
            # These calls never yield to the event loop, so the cache cannot process them one by one.
            record = await put(f"{PODS}default/new", pod("new"), expected=0)
            await delete(f"{PODS}default/gone", expected=gone)
            last = await delete(f"{PODS}default/other", expected=other)
            await harness.cache.wait_for(last.revision)
            assert store.lists == 2
            for each in (watcher, fresh):
                with pytest.raises(Expired):
                    await each.batch()
        assert [entry.name for entry in harness.cache.page().entries] == ["kept", "new"]
        assert harness.cache.get("default", "kept").revision == kept
        for revision in (before, record.revision, last.revision - 1):
            with pytest.raises(Expired):
                harness.cache.watch(revision)
            with pytest.raises(Expired):
                harness.cache.page(at=revision)
        with harness.cache.watch(last.revision) as watcher:
            later = await harness.put("new", phase="Running")
            assert await drain(watcher) == [("MODIFIED", "new", later)]


@pytest.mark.parametrize("cause", ["missed changes", "unreadable object"])
async def test_outdated_watch_cache_is_not_served_after_one_event_loop_iteration(cause):
    """With several servers, a read trusts a ready cache that soon after the store has caught up."""
    store = MemoryStore()
    async with running(store) as harness:
        revision = await harness.put("gone")
        assert harness.cache.ready.is_set()
        if cause == "missed changes":
            store.replace(RecordPage([], revision + 1))
        else:
            await store.put(f"{PODS}default/gone", b"damaged", expected=revision)
        await asyncio.sleep(0)
        await harness.cache.ready.wait()
        assert not harness.cache.page().entries


@pytest.mark.parametrize("iterations", range(1, 6))
async def test_list_that_ends_just_after_its_watch_has_expired_is_not_served(iterations):
    class ExpiringStore(InterruptibleStore):
        async def list(self, prefix, *, limit=0):
            page = await super().list(prefix, limit=limit)
            if self.lists == 1 and page.records and not limit:
                self._store.replace(RecordPage([], page.revision + 1))
                for _ in range(iterations):
                    await asyncio.sleep(0)
            return page

    store = ExpiringStore(MemoryStore())
    await store.put(f"{PODS}default/gone", pod("gone"), expected=0)
    async with running(store) as harness:
        served = [entry.name for entry in harness.cache.page().entries]
        await harness.put("new")
    assert served == []


@pytest.mark.looptime
async def test_watch_continues_after_a_temporary_store_outage():
    """The cache resumes its store watch at the last revision, so its clients notice nothing."""
    store = InterruptibleStore(MemoryStore())
    async with running(store) as harness:
        first = await harness.put("a")
        with harness.cache.watch(first) as watcher:
            store.broken = StoreUnavailable("gone fishing")
            revision = await harness.put("b")
            gone = await harness.delete("a")
            assert store.lists == 1
            assert await drain(watcher) == [("ADDED", "b", revision), ("DELETED", "a", gone)]


@pytest.mark.looptime
@pytest.mark.parametrize("writes", [0, 20])
async def test_watch_cache_loads_although_more_writes_than_the_history_holds_occur_during_each_list(writes):
    class BusyStore(InterruptibleStore):
        async def list(self, prefix, *, limit=0):
            if limit:
                return await super().list(prefix, limit=limit)
            assert self.lists < 3, "the cache never finishes loading"
            await write(f"{PODS}default/early", pod("early"))
            page = await super().list(prefix)
            await write(f"{PODS}default/changed", pod("changed", phase="Running"))
            await write(f"{PODS}default/new", pod("new"))
            if gone := revisions.pop(f"{PODS}default/gone", 0):
                await self.delete(f"{PODS}default/gone", expected=gone)
            for _ in range(writes):
                await write("/registry/configmaps/other/flood", b"{}")
            return page

    async def write(key, value):
        revisions[key] = (await store.put(key, value, expected=revisions.get(key, 0))).revision
        await asyncio.sleep(0.01)

    store = BusyStore(MemoryStore(changes=5))
    revisions = {}
    for name in ("changed", "gone", "kept"):
        await write(f"{PODS}default/{name}", pod(name))
    async with running(store) as harness:
        await asyncio.sleep(10)
        assert [(entry.name, entry.revision) for entry in harness.cache.page().entries] == [
            (name, revisions[f"{PODS}default/{name}"]) for name in ("changed", "early", "kept", "new")
        ]
        with harness.cache.watch(harness.cache.revision) as watcher:
            later = await harness.put("later")
            assert await drain(watcher) == [("ADDED", "later", later)]
    assert store.lists == 1


class Client:
    """A client that lists, watches, disconnects and resumes from an event that it received.

    `since` is the revision of its last list, and `received` holds the events since that list.
    """

    def __init__(self, harness):
        self.harness = harness
        self.watcher = None
        self.expired = 0
        self.list()

    def list(self):
        page = self.harness.cache.page()
        self.since = page.revision
        self.received = []
        self.watch(page.revision)

    def watch(self, revision):
        if self.watcher is not None:
            self.watcher.close()
        try:
            self.watcher = self.harness.cache.watch(revision)
        except Expired:
            self.expired += 1
            self.list()

    def resume(self, rng):
        """Discard the events after a random position, and resume the watch from there."""
        kept = rng.randint(0, len(self.received))
        del self.received[kept:]
        self.watch(self.received[-1][2] if self.received else self.since)

    async def read(self):
        try:
            self.received += await drain(self.watcher)
        except Expired:
            self.expired += 1
            self.list()


STEPS = st.lists(
    st.sampled_from(
        ["put", "put", "put", "delete", "delete", "turn", "read", "resume", "burst", "outage", "join"]
    ),
    max_size=60,
)


@pytest.mark.looptime
@given(STEPS, st.integers(0, 2**16), st.integers(2, 12))
async def test_resumed_watch_gets_every_event_once_or_an_expired_error(steps, seed, window):
    """No event may be missing, repeated or out of order, despite compaction and resumed watches."""
    store = InterruptibleStore(MemoryStore(changes=8))
    rng = random.Random(seed)
    async with running(store, window=window) as harness:
        expected_events = []
        alive = {}

        async def put():
            name = rng.choice("abcde")
            record = await store.put(f"{PODS}default/{name}", pod(name), expected=alive.get(name, 0))
            expected_events.append(("MODIFIED" if name in alive else "ADDED", name, record.revision))
            alive[name] = record.revision

        async def delete():
            if alive:
                name = rng.choice(sorted(alive))
                record = await store.delete(f"{PODS}default/{name}", expected=alive.pop(name))
                expected_events.append(("DELETED", name, record.revision))

        async def settle():
            if expected_events:
                await harness.cache.wait_for(expected_events[-1][2])

        clients = [Client(harness)]
        for step in steps:
            match step:
                case "put":
                    await put()
                case "delete":
                    await delete()
                case "burst":
                    for _ in range(6):
                        await rng.choice((put, delete))()
                case "turn":
                    await settle()
                case "outage":
                    store.broken = rng.choice((StoreUnavailable("away"), Compacted(0)))
                case "join":
                    clients.append(Client(harness))
                case "read":
                    await rng.choice(clients).read()
                case "resume":
                    rng.choice(clients).resume(rng)
        await settle()
        for client in clients:
            await client.read()
            await client.read()
            assert client.received == [event for event in expected_events if event[2] > client.since]
            client.watcher.close()
        assert {entry.name: entry.revision for entry in harness.cache.page().entries} == alive


async def test_undecodable_object_is_quarantined_and_not_reported_as_deleted(harness, caplog):
    revision = await harness.put("a")
    with harness.cache.watch(revision) as watcher:
        broken = await harness.store.put(f"{PODS}default/a", b"{", expected=revision)
        await harness.cache.wait_for(broken.revision)
        assert harness.cache.get("default", "a") is None
        assert harness.cache.quarantined_keys("default") == [("default", "a")]
        with pytest.raises(Expired):
            await anext(aiter(watcher))
    gone = await harness.store.delete(f"{PODS}default/a", expected=broken.revision)
    await harness.cache.wait_for(gone.revision)
    assert not harness.cache.quarantined
    assert "cannot be decoded" in caplog.text


async def test_list_by_node_examines_only_the_pods_of_that_node(harness):
    on_node = parse_fields("spec.nodeName=n1")

    def paths(namespace="", **options):
        return [entry.path for entry in harness.cache.page(namespace, fields=on_node, **options).entries]

    await harness.put("a", node="n1")
    await harness.put("b")
    await harness.put("c", node="n2")
    before = await harness.put("d", "other", node="n1")
    await harness.put("b", node="n1")
    await harness.delete("a")
    candidates = harness.cache.candidates(WatchFilter(fields=on_node))
    assert [entry.path for entry in candidates.entries] == ["default/b", "other/d"]
    assert paths("default") == ["default/b"]
    assert paths("empty") == []
    assert paths(after="default/b") == ["other/d"]
    assert paths(at=before) == ["default/a", "other/d"]
    async with running(harness.store) as restarted:
        assert restarted.cache.page(fields=on_node).entries == candidates.entries

"""Tests that large lists do not block the event loop.

The tests count the function calls in each event loop iteration.
"""

import asyncio
import random
import socket
import sys
from collections import Counter

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.api.resource import Key
from edgekube.apiserver.base.negotiation import PROTOBUF
from edgekube.apiserver.cache.entry import entry_decoder
from edgekube.apiserver.cache.lists import MAX_BATCH_BYTES, MAX_BATCH_ITEMS, item_batches
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.apiserver.cache.watch_cache import WatchCache
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from tests.support.apiserver.api import ADMIN
from tests.support.apiserver.connections import MAPS, listening, request
from tests.support.apiserver.protobuf import encoded
from tests.support.steady_loop import CHECKS_PER_SLICE

NAMES = [f"m{number:03}" for number in range(300)]


@pytest.fixture
async def store(store):
    """Add three megabytes of ConfigMaps. Creating them through the API would take longer than most tests."""
    for name in NAMES:
        metadata = {
            "name": name,
            "namespace": "default",
            "uid": f"uid-{name}",
            "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {"app": name, name: "1"},
        }
        tree = {"kind": "ConfigMap", "apiVersion": "v1", "metadata": metadata, "data": {"x": "y" * 10_000}}
        await store.put(f"{prefix_of(CONFIG_MAPS)}default/{name}", msgspec.json.encode(tree), expected=0)
    return store


async def max_calls_per_iteration(function, work):
    """Return the most calls of `function` in one event loop iteration, and the result of `work`."""
    task = asyncio.ensure_future(work)
    calls = Counter()
    iteration = 0

    def count(frame, event, _argument):
        calls[iteration] += event == "call" and function in {frame.f_code.co_name, frame.f_code.co_qualname}

    sys.setprofile(count)
    try:
        while not task.done():
            await asyncio.sleep(0)
            iteration += 1
    finally:
        sys.setprofile(None)
    return max(calls.values()), task.result()


async def test_list_returns_the_objects_that_match_each_form_of_label_selector(api):
    for selector in ("app=m007", "app in (m007,x)", "m007", "m007>0", "a!=b,app=m007"):
        found = await api.get(f"{MAPS}?labelSelector={selector}")
        assert [item["metadata"]["name"] for item in found["items"]] == ["m007"]


async def test_selector_is_matched_over_several_event_loop_iterations(api):
    for limit in (0, 255, len(NAMES) - 1):
        path = f"{MAPS}?labelSelector=app!=m000&limit={limit}"
        calls, found = await max_calls_per_iteration("WatchFilter.matches", api.get(path))
        assert [item["metadata"]["name"] for item in found["items"]] == NAMES[1:][: limit or None]
        assert ("continue" in found["metadata"]) == (limit == 255)
        assert 0 < calls <= CHECKS_PER_SLICE
    calls, events = await max_calls_per_iteration("WatchFilter.matches", api.watch(f"{MAPS}?watch=1"))
    assert (calls, (await anext(events))[0].type) == (0, "ADDED")
    await events.aclose()


async def test_initial_watch_events_are_filtered_incrementally_without_missing_a_change(api):
    both = asyncio.gather(api.watch(f"{MAPS}?watch=1&labelSelector=app!=m000"), api.delete(f"{MAPS}/m299"))
    calls, (events, _) = await max_calls_per_iteration("WatchFilter.matches", both)
    assert 0 < calls < len(NAMES)
    seen = []
    while "DELETED" not in seen:
        seen += [event.type for event in await anext(events)]
    assert len(seen) == len(NAMES)
    await events.aclose()


async def test_api_requests_that_process_a_whole_collection_yield_to_the_event_loop(api):
    namespace_path = "/api/v1/namespaces/default"
    await api.post(f"{namespace_path}/serviceaccounts", {"metadata": {"name": "default"}})
    for name in NAMES[: MAX_BATCH_ITEMS + 1]:
        named = {"metadata": {"name": name}}
        await api.post(
            f"{namespace_path}/pods", named | {"spec": {"containers": [{"name": "c", "image": "i"}]}}
        )
        await api.post(f"{namespace_path}/events", named | {"involvedObject": {"namespace": "default"}})
    stricter = {"metadata": {"name": "default", "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}}
    for function, max_calls, work in (
        ("violations", CHECKS_PER_SLICE, lambda: api.put(namespace_path, stricter)),
        ("Registry._delete", CHECKS_PER_SLICE, lambda: api.delete(f"{namespace_path}/pods?dryRun=All")),
        ("_read", CHECKS_PER_SLICE, lambda: Client(api.server.local(ADMIN)).list(CONFIG_MAPS)),
        ("convert", MAX_BATCH_ITEMS, lambda: api.get("/apis/events.k8s.io/v1/events")),
    ):
        calls, found = await max_calls_per_iteration(function, work())
        assert 0 < calls <= max_calls, function
    assert [item["metadata"]["name"] for item in found["items"]] == NAMES[: MAX_BATCH_ITEMS + 1]
    assert all("regarding" in item and "kind" not in item for item in found["items"])


async def test_list_items_are_sent_from_the_cache_without_copying(api):
    one, other = [(await api.send("GET", MAPS)).parts[1] for _ in range(2)]
    assert one is other
    assert b'"kind"' not in one


async def test_list_reflects_deletes_updates_and_creates(api):
    await api.send("DELETE", f"{MAPS}/m007")
    await api.send("PUT", f"{MAPS}/m008", body=b'{"metadata":{"name":"m008"},"data":{"x":"changed"}}')
    await api.post(MAPS, {"metadata": {"name": "m008a"}})
    listed = await api.send("GET", MAPS)
    items = {item["metadata"]["name"]: item.get("data") for item in msgspec.json.decode(listed.body)["items"]}
    assert list(items)[6:10] == ["m006", "m008", "m008a", "m009"]
    assert (items["m008"], items["m008a"]) == ({"x": "changed"}, None)


async def test_paginated_list_with_label_selector_is_consistent_under_random_writes(api):
    rng = random.Random(1)
    labels = {name: name for name in NAMES}
    for _ in range(30):
        expected = sorted(name for name, value in labels.items() if value in {"a", ""})
        path = f"{MAPS}?labelSelector=app in (a,)"
        page = await api.get(f"{path}&limit=2")
        for name in rng.sample(NAMES[::15], 6):
            value = rng.choice(["a", "", "b"])
            body = {"metadata": {"name": name, "labels": {"app": value}}}
            await (api.put(f"{MAPS}/{name}", body) if name in labels else api.post(MAPS, body))
            labels[name] = value
            if rng.random() < 0.3:
                await api.delete(f"{MAPS}/{name}")
                del labels[name]
        if token := page["metadata"].get("continue"):
            page["items"] += (await api.get(f"{path}&continue={token}"))["items"]
        assert [item["metadata"]["name"] for item in page["items"]] == expected


async def test_table_and_partial_object_metadata_responses_are_built_in_small_batches(api):
    for kind, version, member in (("Table", "v1", "rows"), ("PartialObjectMetadataList", "v1beta1", "items")):
        accept = f"application/json;as={kind};v={version};g=meta.k8s.io"
        calls, found = await max_calls_per_iteration("partial_of", api.get(MAPS, accept=accept))
        objects = [each.get("object", each) for each in found[member]]
        assert [each["metadata"]["name"] for each in objects] == NAMES
        assert {each["apiVersion"] for each in (found, *objects)} == {f"meta.k8s.io/{version}"}
        assert 0 < calls <= MAX_BATCH_ITEMS


async def test_protobuf_list_is_encoded_in_small_batches(api, monkeypatch):
    # Each part of a transformed list holds a whole batch of items, so let one part use up a time slice.
    monkeypatch.setattr("edgekube.lib.time_budget.SLICE_NANOSECONDS", 1)
    for form in ("", ";as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"):
        calls, found = await max_calls_per_iteration(
            "part_as_list", api.send("GET", MAPS, accept=PROTOBUF + form)
        )
        assert found.body == encoded(await api.get(MAPS, accept=f"application/json{form}"))
        assert calls == 1


async def test_list_response_is_written_over_several_event_loop_iterations(api, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.serving.responses.WRITE_BYTES", 10_000)
    async with listening(api.server) as connect:
        client = await connect()
        client.writer.write(request("GET", MAPS))
        calls, (_, _, found) = await max_calls_per_iteration("_body_pieces", client.answer())
    assert len(found["items"]) == len(NAMES)
    assert 0 < calls < len(NAMES) / 4


async def test_informer_notifies_handlers_of_its_initial_list_in_small_batches(api):
    informer = Informer(Client(api.server.local(ADMIN)), CONFIG_MAPS)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(informer.run())
        calls, _ = await max_calls_per_iteration("_notify", informer.synced.wait())
        task.cancel()
    assert len(informer) >= len(NAMES)
    assert 0 < calls <= 2 * CHECKS_PER_SLICE


async def test_informer_relist_and_startup_of_many_informers_yield_to_the_event_loop(api):
    client = Client(api.server.local(ADMIN))
    informer = Informer(client, CONFIG_MAPS)
    await informer._list()
    for name in NAMES[:100]:
        await api.delete(f"{MAPS}/{name}")
    calls, _ = await max_calls_per_iteration("_notify", informer._list())
    assert 0 < calls <= CHECKS_PER_SLICE
    assert [each.metadata.name for each in informer if each.metadata.name in NAMES] == NAMES[100:]

    informers = Informers(client)
    synced = [informers.of(CONFIG_MAPS, labels=name).synced for name in NAMES[:100]]
    async with asyncio.TaskGroup() as group:
        task = group.create_task(informers.run())
        calls, _ = await max_calls_per_iteration("ListWatch.list", synced[-1].wait())
        task.cancel()
    assert 0 < calls <= CHECKS_PER_SLICE


async def test_large_api_objects_are_decoded_over_several_event_loop_iterations(api, store):
    cache = WatchCache(store, api.server.caches.of(CONFIG_MAPS).prefix, entry_decoder())
    table = "application/json;as=Table;v=v1;g=meta.k8s.io"
    async with asyncio.TaskGroup() as group:
        task = group.create_task(cache.run())
        for function, work in (
            ("WatchCache._entry", cache.ready.wait),
            ("_read", lambda: Client(api.server.local(ADMIN)).list(CONFIG_MAPS)),
            ("_row_metadata", lambda: api.get(f"{MAPS}?limit={MAX_BATCH_ITEMS}", accept=table)),
        ):
            calls, _ = await max_calls_per_iteration(function, work())
            assert 0 < calls < MAX_BATCH_ITEMS, function
        task.cancel()


async def test_list_response_batches_are_limited_by_size_in_bytes(api):
    batches = [batch async for batch in item_batches(await api.send("GET", MAPS))]
    assert sum(map(len, batches)) == len(NAMES)
    assert max(map(len, batches)) <= MAX_BATCH_BYTES // 10_000 + 1


async def test_controller_workers_and_writes_by_the_in_process_api_client_yield_to_the_event_loop(api):
    client = Client(api.server.local(ADMIN))
    done = asyncio.Queue()

    class Idle:
        async def reconcile(self, key):
            done.put_nowait(key)

    async def reconciled():
        return [await done.get() for _ in NAMES]

    controller = Controller("idle", Idle(), workers=64)
    for name in NAMES:
        controller.queue.add(name)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(controller.run())
        calls, keys = await max_calls_per_iteration("reconcile", reconciled())
        task.cancel()
    assert sorted(keys) == NAMES
    assert 1 < calls <= CHECKS_PER_SLICE
    writes = [asyncio.ensure_future(client.delete(CONFIG_MAPS, Key("default", name))) for name in NAMES[:50]]
    calls, _ = await max_calls_per_iteration("InProcessTransport._request", asyncio.gather(*writes))
    assert 0 < calls <= CHECKS_PER_SLICE


async def test_slow_client_receives_all_initial_watch_events(api):
    async with listening(api.server) as connect:
        client = await connect()
        client.writer.write(request("GET", "/version"))
        await client.answer()
        (connection,) = api.server.http.protocols.connections
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        client.writer.transport.pause_reading()
        client.writer.write(request("GET", f"{MAPS}?watch=1"))
        for _ in NAMES:
            await asyncio.sleep(0)
        client.writer.transport.resume_reading()
        await client.reader.readuntil(b"\r\n\r\n")
        body = bytearray()
        while body.count(b"\n") < len(NAMES):  # An event can span several HTTP chunks.
            size = int(await client.reader.readline(), 16)
            body += (await client.reader.readexactly(size + 2))[:size]
        names = [msgspec.json.decode(line)["object"]["metadata"]["name"] for line in body.splitlines()]
        assert names == list(NAMES)


async def test_watch_fails_if_too_many_changes_queue_up_before_client_reads_the_initial_events(api):
    events = await api.watch(f"{MAPS}?watch=1")
    for number in range(40):
        await api.put(f"{MAPS}/m000", {"metadata": {"name": "m000"}, "data": {str(number): "y" * 1_000_000}})
    assert [event.type for event in await anext(events)] == ["ERROR"]
    await events.aclose()

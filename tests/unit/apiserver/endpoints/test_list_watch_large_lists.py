"""Long lists hold nobody up: their work is counted for each turn of the event loop."""

import asyncio
import random
import socket
import sys
from collections import Counter

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.entry import entry_decoder
from edgekube.apiserver.cache.lists import MAX_BATCH_BYTES, MAX_BATCH_ITEMS, item_batches
from edgekube.apiserver.cache.watch_cache import WatchCache
from edgekube.apiserver.endpoints.protobuf import PROTOBUF, encoded
from edgekube.client.typed import Client
from edgekube.control.informer import Informer, Informers
from edgekube.control.reconcile import Controller
from tests.support.apiserver.api import ADMIN
from tests.support.apiserver.connections import MAPS, listening, request
from tests.support.steady_loop import CHECKS_PER_SLICE

NAMES = [f"m{number:03}" for number in range(300)]


@pytest.fixture(autouse=True)
async def three_megabytes(api):
    for name in NAMES:
        labels = {"app": name, name: "1"}
        await api.post(MAPS, {"metadata": {"name": name, "labels": labels}, "data": {"x": "y" * 10_000}})


async def most_calls_in_a_turn(function, work):
    """Return how often functions of that name were called at most, and the result of `work`."""
    task = asyncio.ensure_future(work)
    calls = Counter()
    turn = 0

    def count(frame, event, _argument):
        calls[turn] += event == "call" and function in {frame.f_code.co_name, frame.f_code.co_qualname}

    sys.setprofile(count)
    try:
        while not task.done():
            await asyncio.sleep(0)
            turn += 1
    finally:
        sys.setprofile(None)
    return max(calls.values()), task.result()


async def test_selectors_are_matched_against_likely_objects_only(api):
    for selector in ("app=m007", "app in (m007,x)", "m007", "m007>0", "a!=b,app=m007"):
        calls, found = await most_calls_in_a_turn("matches", api.get(f"{MAPS}?labelSelector={selector}"))
        assert [item["metadata"]["name"] for item in found["items"]] == ["m007"]
        assert 0 < calls < len(NAMES)


async def test_what_no_index_narrows_is_matched_a_few_at_a_time(api):
    for limit in (0, 255, len(NAMES) - 1):
        path = f"{MAPS}?labelSelector=app!=m000&limit={limit}"
        calls, found = await most_calls_in_a_turn("WatchFilter.matches", api.get(path))
        assert [item["metadata"]["name"] for item in found["items"]] == NAMES[1:][: limit or None]
        assert ("continue" in found["metadata"]) == (limit == 255)
        assert 0 < calls <= CHECKS_PER_SLICE
    calls, events = await most_calls_in_a_turn("WatchFilter.matches", api.watch(f"{MAPS}?watch=1"))
    assert (calls, (await anext(events))[0].type) == (0, "ADDED")
    await events.aclose()


async def test_initial_events_are_selected_in_turns_and_no_change_is_missed(api):
    both = asyncio.gather(api.watch(f"{MAPS}?watch=1&labelSelector=app!=m000"), api.delete(f"{MAPS}/m299"))
    calls, (events, _) = await most_calls_in_a_turn("WatchFilter.matches", both)
    assert 0 < calls < len(NAMES)
    seen = []
    while "DELETED" not in seen:
        seen += [event.type for event in await anext(events)]
    assert len(seen) == len(NAMES)
    await events.aclose()


async def test_whatever_looks_at_every_object_takes_turns(api):
    space = "/api/v1/namespaces/default"
    await api.post(f"{space}/serviceaccounts", {"metadata": {"name": "default"}})
    for name in NAMES[: MAX_BATCH_ITEMS + 1]:
        named = {"metadata": {"name": name}}
        await api.post(f"{space}/pods", named | {"spec": {"containers": [{"name": "c", "image": "i"}]}})
        await api.post(f"{space}/events", named | {"involvedObject": {"namespace": "default"}})
    stricter = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}}
    for function, most, work in (
        ("violations", CHECKS_PER_SLICE, lambda: api.put(space, stricter)),
        ("Registry._delete", CHECKS_PER_SLICE, lambda: api.delete(f"{space}/pods?dryRun=All")),
        ("_read", CHECKS_PER_SLICE, lambda: Client(api.server.local(ADMIN)).list(CONFIG_MAPS)),
        ("convert", MAX_BATCH_ITEMS, lambda: api.get("/apis/events.k8s.io/v1/events")),
    ):
        calls, found = await most_calls_in_a_turn(function, work())
        assert 0 < calls <= most, function
    assert [item["metadata"]["name"] for item in found["items"]] == NAMES[: MAX_BATCH_ITEMS + 1]
    assert all("regarding" in item and "kind" not in item for item in found["items"])


async def test_items_are_sent_as_they_are_cached(api):
    one, other = [(await api.send("GET", MAPS)).parts[1] for _ in range(2)]
    assert one is other
    assert b'"kind"' not in one


async def test_list_reflects_deletes_updates_and_creates(api):
    await api.send("DELETE", f"{MAPS}/m007")
    await api.send("PUT", f"{MAPS}/m008", body=b'{"data":{"x":"changed"}}')
    await api.post(MAPS, {"metadata": {"name": "m008a"}})
    listed = await api.send("GET", MAPS)
    items = {item["metadata"]["name"]: item.get("data") for item in msgspec.json.decode(listed.body)["items"]}
    assert list(items)[6:10] == ["m006", "m008", "m008a", "m009"]
    assert (items["m008"], items["m008a"]) == ({"x": "changed"}, None)


async def test_selected_pages_follow_changes_and_fit_together(api):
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


async def test_tables_and_metadata_are_made_a_few_at_a_time(api):
    for kind, version, member in (("Table", "v1", "rows"), ("PartialObjectMetadataList", "v1beta1", "items")):
        accept = f"application/json;as={kind};v={version};g=meta.k8s.io"
        calls, found = await most_calls_in_a_turn("partial_of", api.get(MAPS, accept=accept))
        objects = [each.get("object", each) for each in found[member]]
        assert [each["metadata"]["name"] for each in objects] == NAMES
        assert {each["apiVersion"] for each in (found, *objects)} == {f"meta.k8s.io/{version}"}
        assert 0 < calls <= MAX_BATCH_ITEMS


async def test_protobuf_is_encoded_a_few_items_at_a_time(api, monkeypatch):
    # A part of a transformed list holds a whole batch of items, so let one part use up a slice.
    monkeypatch.setattr("edgekube.lib.time_budget.SLICE_NANOSECONDS", 1)
    for form in ("", ";as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"):
        calls, found = await most_calls_in_a_turn(
            "_MessageEncoder.encode", api.send("GET", MAPS, accept=PROTOBUF + form)
        )
        assert found.body == encoded(await api.get(MAPS, accept=f"application/json{form}"))
        assert 0 < calls < 2 * len(NAMES)  # An item is two messages at least.


async def test_a_list_is_written_a_few_pieces_at_a_time(api, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.serving.responses.WRITE_BYTES", 10_000)
    async with listening(api.server) as connect:
        client = await connect()
        client.writer.write(request("GET", MAPS))
        calls, (_, _, found) = await most_calls_in_a_turn("slices", client.answer())
    assert len(found["items"]) == len(NAMES)
    assert 0 < calls < len(NAMES) / 4


async def test_an_informer_hands_out_its_first_list_a_few_at_a_time(api):
    informer = Informer(Client(api.server.local(ADMIN)), CONFIG_MAPS)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(informer.run())
        calls, _ = await most_calls_in_a_turn("_notify", informer.synced.wait())
        task.cancel()
    assert len(informer) >= len(NAMES)
    assert 0 < calls <= 2 * CHECKS_PER_SLICE


async def test_a_later_list_is_handed_out_in_turns_too_and_informers_start_gradually(api):
    client = Client(api.server.local(ADMIN))
    informer = Informer(client, CONFIG_MAPS)
    await informer._list()
    for name in NAMES[:100]:
        await api.delete(f"{MAPS}/{name}")
    calls, _ = await most_calls_in_a_turn("_notify", informer._list())
    assert 0 < calls <= CHECKS_PER_SLICE
    assert [each.metadata.name for each in informer if each.metadata.name in NAMES] == NAMES[100:]

    informers = Informers(client)
    synced = [informers.of(CONFIG_MAPS, labels=name).synced for name in NAMES[:100]]
    async with asyncio.TaskGroup() as group:
        task = group.create_task(informers.run())
        calls, _ = await most_calls_in_a_turn("ListWatch.list", synced[-1].wait())
        task.cancel()
    assert 0 < calls <= CHECKS_PER_SLICE


async def test_large_objects_are_decoded_over_several_iterations(api, store):
    cache = WatchCache(store, api.server.caches.of(CONFIG_MAPS).prefix, entry_decoder())
    table = "application/json;as=Table;v=v1;g=meta.k8s.io"
    async with asyncio.TaskGroup() as group:
        task = group.create_task(cache.run())
        for function, work in (
            ("WatchCache._entry", cache.ready.wait),
            ("_read", lambda: Client(api.server.local(ADMIN)).list(CONFIG_MAPS)),
            ("_row_metadata", lambda: api.get(f"{MAPS}?limit={MAX_BATCH_ITEMS}", accept=table)),
        ):
            calls, _ = await most_calls_in_a_turn(function, work())
            assert 0 < calls < MAX_BATCH_ITEMS, function
        task.cancel()


async def test_a_batch_of_large_items_is_limited_by_size(api):
    batches = [batch async for batch in item_batches(await api.send("GET", MAPS))]
    assert sum(map(len, batches)) == len(NAMES)
    assert max(map(len, batches)) <= MAX_BATCH_BYTES // 10_000 + 1


async def test_controllers_and_their_writes_take_turns(api):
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
        calls, keys = await most_calls_in_a_turn("reconcile", reconciled())
        task.cancel()
    assert sorted(keys) == NAMES
    assert 1 < calls <= CHECKS_PER_SLICE
    writes = [asyncio.ensure_future(client.delete(CONFIG_MAPS, Key("default", name))) for name in NAMES[:50]]
    calls, _ = await most_calls_in_a_turn("InProcessTransport._request", asyncio.gather(*writes))
    assert 0 < calls <= CHECKS_PER_SLICE


async def test_initial_events_wait_for_a_slow_link(api):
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
        for name in NAMES:
            line = await client.reader.readuntil(b"}\n")
            assert msgspec.json.decode(line[line.index(b"{") :])["object"]["metadata"]["name"] == name


async def test_large_changes_do_not_pile_up_behind_initial_events(api):
    events = await api.watch(f"{MAPS}?watch=1")
    for number in range(40):
        await api.put(f"{MAPS}/m000", {"data": {str(number): "y" * 1_000_000}})
    assert [event.type for event in await anext(events)] == ["ERROR"]
    await events.aclose()

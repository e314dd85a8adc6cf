"""Tests that protobuf responses have the same content as JSON responses."""

import asyncio
import struct
from base64 import b64decode

import msgspec
import pytest

from edgekube.api.protobuf import Encoder
from edgekube.apiserver.endpoints import protobuf
from edgekube.lib.formats.protobuf import records, write_bytes
from tests.support.apiserver.custom_resources import WIDGETS, define, definition
from tests.support.apiserver.protobuf import decoded
from tests.support.paths import REPO_ROOT

TYPE = "application/vnd.kubernetes.protobuf"
MAPS = "/api/v1/namespaces/default/configmaps"


def config(name="c", **data):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}


async def list_twice(api):
    """Return whether a repeated list reuses the encoding of each ConfigMap, except for the first one."""
    one, other = [(await api.send("GET", MAPS, accept=TYPE)).parts[2:-1] for _ in range(2)]
    assert one == other
    return [first is second for first, second in zip(one, other, strict=True)]


async def first_events(api, query=""):
    """Return the object of each event in the first batch of a protobuf watch."""
    response = await api.send("GET", f"{MAPS}?watch=true{query}", accept=TYPE)
    batch = await anext(response.events)
    await response.events.aclose()
    bodies = []
    for event in batch:
        _, (_, _, extension) = records(memoryview(event.frame[4:]))
        bodies += [bytes(body) for _, _, body in records(extension)]
    return bodies


async def test_initial_events_and_lists_encode_each_version_of_an_object_once(api, monkeypatch):
    encoded = []
    fields_writer = Encoder.fields_writer

    def counting_writer(encoder, meta):
        return lambda text: encoded.append(text) or fields_writer(encoder, meta)(text)

    monkeypatch.setattr(Encoder, "fields_writer", counting_writer)
    for name in "abcd":
        await api.post(MAPS, config(name, x="old"))
    assert await first_events(api) == await first_events(api)
    assert len(encoded) == 4

    await api.put(f"{MAPS}/b", config("b", x="new"))
    listed = decoded((await api.send("GET", MAPS, accept=TYPE)).body)
    bodies = await first_events(api)
    # A list always encodes its first item, together with its own metadata.
    assert len(encoded) == 6
    assert [item["data"]["x"] for item in listed["items"]] == ["old", "new", "old", "old"]
    assert bodies == [(await api.send("GET", f"{MAPS}/{name}", accept=TYPE)).body for name in "abcd"]


async def test_object_that_leaves_a_selector_is_not_confused_with_its_new_state(api):
    created = await api.post(MAPS, config(x="old") | {"metadata": {"name": "c", "labels": {"a": "b"}}})
    await api.put(f"{MAPS}/c", config(x="new"))
    selected = f"&labelSelector=a&resourceVersion={created['metadata']['resourceVersion']}"
    for query, expected in ((selected, "old"), ("", "new"), (selected, "old")):
        (body,) = await first_events(api, query)
        assert decoded(body)["data"] == {"x": expected}


async def test_objects_and_lists_are_served_in_protobuf(api):
    await api.post(MAPS, config(a="1"))
    plain = await api.get(f"{MAPS}/c")
    response = await api.send("GET", f"{MAPS}/c", accept=f"{TYPE},application/json")
    assert response.content_type == TYPE
    assert response.body.startswith(b"k8s\0")
    found = decoded(response.body)
    assert (found["data"], found["metadata"]["uid"]) == (plain["data"], plain["metadata"]["uid"])
    listed = decoded((await api.send("GET", MAPS, accept=TYPE)).body)
    assert listed["kind"] == "ConfigMapList"
    assert [item["metadata"]["name"] for item in listed["items"]] == ["c"]
    assert listed["metadata"]["resourceVersion"]


async def test_repeated_protobuf_list_encodes_only_the_objects_that_changed(api):
    for name in "abcd":
        await api.post(MAPS, config(name, x="old"))
    before = await api.send("GET", MAPS, accept=TYPE)
    await api.put(f"{MAPS}/b", config("b", x="updated"))
    await api.delete(f"{MAPS}/c")
    await api.post(MAPS, config("c", x="created"))
    after = await api.send("GET", MAPS, accept=TYPE)
    assert [item["data"]["x"] for item in decoded(after.body)["items"]] == [
        "old",
        "updated",
        "created",
        "old",
    ]
    assert after.parts[-2] is before.parts[-2]


async def test_protobuf_list_of_metadata_does_not_share_items_with_the_full_list(api):
    for name in "ab":
        await api.post(MAPS, config(name, x="1"))
    partial = f"{TYPE};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
    for accept in (partial, TYPE, partial):
        items = decoded((await api.send("GET", MAPS, accept=accept)).body)["items"]
        assert ["data" in item for item in items] == [accept == TYPE] * 2


@pytest.mark.looptime
async def test_cache_of_protobuf_list_items_is_limited_in_size_and_expires(api, monkeypatch):
    monkeypatch.setattr(protobuf, "MAX_ITEM_CACHE_BYTES", 25_000)
    for name in "abcd":
        await api.post(MAPS, config(name, x="y" * 10_000))
    assert await list_twice(api) == [True, True, False]
    await api.delete(f"{MAPS}/b")
    assert await list_twice(api) == [True, False]
    await asyncio.sleep(protobuf.ITEM_CACHE_SECONDS + 1)
    assert await list_twice(api) == [True, True]


async def test_custom_resource_with_the_name_of_a_built_in_kind_is_not_served_in_protobuf(api):
    crd = definition()
    crd["spec"]["names"] |= {"kind": "Service", "listKind": "ServiceList"}
    await define(api, crd)
    response = await api.send("GET", WIDGETS, accept=f"{TYPE},application/json")
    assert (response.code, response.content_type) == (200, "application/json")


async def test_protobuf_watch_sends_length_prefixed_events(api):
    response = await api.send("GET", f"{MAPS}?watch=true&timeoutSeconds=5", accept=f"{TYPE};stream=watch")
    assert response.content_type == f"{TYPE};stream=watch"
    await api.post(MAPS, config(a="1"))
    async for batch in response.events:
        (event,) = batch
        assert struct.unpack(">I", event.frame[:4])[0] == len(event.frame) - 4
        parts = {number: bytes(value) for number, _, value in records(memoryview(event.frame[4:]))}
        assert parts[1] == b"ADDED"
        inner = {number: bytes(value) for number, _, value in records(memoryview(parts[2]))}
        assert decoded(inner[1])["data"] == {"a": "1"}
        break
    await response.events.aclose()


@pytest.mark.parametrize(
    ("accept", "code", "kind"),
    [
        (f"{TYPE},application/json", 200, "application/json"),
        (TYPE, 406, "application/json"),
    ],
)
async def test_response_without_a_protobuf_encoding_falls_back_to_json(api, accept, code, kind):
    await define(api, definition())
    response = await api.send("GET", WIDGETS, accept=accept)
    assert (response.code, response.content_type) == (code, kind)
    table = await api.send(
        "GET", MAPS, accept=f"{TYPE};as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1;g=meta.k8s.io"
    )
    assert msgspec.json.decode(table.body)["kind"] == "Table"


@pytest.mark.parametrize("version", ["v1", "v1beta1"])
async def test_partial_object_metadata_and_table_formats_are_served_in_meta_v1_and_v1beta1(api, version):
    await api.post(MAPS, config(a="1"))
    group = f"g=meta.k8s.io;v={version}"
    listed = decoded(
        (await api.send("GET", MAPS, accept=f"{TYPE};as=PartialObjectMetadataList;{group}")).body
    )
    one = decoded(
        (await api.send("GET", f"{MAPS}/c", accept=f"{TYPE};as=PartialObjectMetadata;{group}")).body
    )
    assert listed["items"] == [{"metadata": one["metadata"]}]
    table = await api.get(MAPS, accept=f"application/json;as=Table;{group}")
    assert {tree["apiVersion"] for tree in (listed, one, table, table["rows"][0]["object"])} == {
        f"meta.k8s.io/{version}"
    }


async def test_crd_and_api_service_can_be_created_from_protobuf_recorded_from_a_go_client(api):
    for recorded in msgspec.json.decode(
        (REPO_ROOT / "tests/support/data/recorded_protobuf.json").read_bytes()
    )[:2]:
        tree = recorded["json"]
        version = tree["metadata"]["resourceVersion"].encode()
        body = b64decode(recorded["protobuf"]).replace(
            write_bytes(6, version), write_bytes(6, b"0" * len(version)), 1
        )
        path = f"/apis/{tree['apiVersion']}/{tree['kind'].lower()}s"
        response = await api.send("POST", path, body, content_type=TYPE, accept=TYPE)
        assert response.code == 201, response.body
        assert decoded(response.body)["spec"] == tree["spec"]
        assert tree["spec"] in [
            item["spec"] for item in decoded((await api.send("GET", path, accept=TYPE)).body)["items"]
        ]

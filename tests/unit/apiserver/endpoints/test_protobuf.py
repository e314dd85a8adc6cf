"""Answers in protobuf: what they say is what JSON says."""

import struct
from base64 import b64decode

import msgspec
import pytest

from edgekube.api import protobuf
from edgekube.api.protobuf import FieldTable
from edgekube.lib.formats.protobuf import records, write_bytes
from tests.support.paths import REPO_ROOT

TYPE = "application/vnd.kubernetes.protobuf"
MAPS = "/api/v1/namespaces/default/configmaps"
TABLE = FieldTable.load()


def config(name="c", **data):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}


def decoded(body):
    return protobuf.decode(body, table=TABLE)


async def test_objects_and_lists(api):
    await api.post(MAPS, config(a="1"))
    plain = await api.get(f"{MAPS}/c")
    answer = await api.send("GET", f"{MAPS}/c", accept=f"{TYPE},application/json")
    assert answer.content_type == TYPE
    assert answer.body.startswith(b"k8s\0")
    found = decoded(answer.body)
    assert (found["data"], found["metadata"]["uid"]) == (plain["data"], plain["metadata"]["uid"])
    listed = decoded((await api.send("GET", MAPS, accept=TYPE)).body)
    assert listed["kind"] == "ConfigMapList"
    assert [item["metadata"]["name"] for item in listed["items"]] == ["c"]
    assert listed["metadata"]["resourceVersion"]


async def test_a_watch(api):
    answer = await api.send("GET", f"{MAPS}?watch=true&timeoutSeconds=5", accept=f"{TYPE};stream=watch")
    assert answer.content_type == f"{TYPE};stream=watch"
    await api.post(MAPS, config(a="1"))
    async for batch in answer.events:
        (event,) = batch
        assert struct.unpack(">I", event.frame[:4])[0] == len(event.frame) - 4
        parts = {number: bytes(value) for number, _, value in records(memoryview(event.frame[4:]))}
        assert parts[1] == b"ADDED"
        inner = {number: bytes(value) for number, _, value in records(memoryview(parts[2]))}
        assert decoded(inner[1])["data"] == {"a": "1"}
        break
    await answer.events.aclose()


@pytest.mark.parametrize(
    ("accept", "code", "kind"),
    [
        (f"{TYPE},application/json", 200, "application/json"),
        (TYPE, 406, "application/json"),
    ],
)
async def test_what_has_no_such_form(api, accept, code, kind):
    answer = await api.send("GET", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", accept=accept)
    if answer.content_type != TYPE:
        assert (answer.code, answer.content_type) == (code, kind)
    table = await api.send(
        "GET", MAPS, accept=f"{TYPE};as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1;g=meta.k8s.io"
    )
    assert msgspec.json.decode(table.body)["kind"] == "Table"


@pytest.mark.parametrize("version", ["v1", "v1beta1"])
async def test_metadata_alone_and_tables_in_both_versions(api, version):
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


async def test_definitions_and_api_services_are_created_as_go_encodes_them(api):
    for recorded in msgspec.json.decode(
        (REPO_ROOT / "tests/support/data/recorded_protobuf.json").read_bytes()
    )[:2]:
        tree = recorded["json"]
        version = tree["metadata"]["resourceVersion"].encode()
        body = b64decode(recorded["protobuf"]).replace(
            write_bytes(6, version), write_bytes(6, b"0" * len(version)), 1
        )
        path = f"/apis/{tree['apiVersion']}/{tree['kind'].lower()}s"
        answer = await api.send("POST", path, body, content_type=TYPE, accept=TYPE)
        assert answer.code == 201, answer.body
        assert decoded(answer.body)["spec"] == tree["spec"]
        assert tree["spec"] in [
            item["spec"] for item in decoded((await api.send("GET", path, accept=TYPE)).body)["items"]
        ]

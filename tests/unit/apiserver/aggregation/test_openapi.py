"""Tests of merging the OpenAPI v2 and v3 documents of extension API servers into the server's own."""

import asyncio
import json

import pytest

from edgekube.api.openapi import gnostic, v2
from edgekube.apiserver.aggregation import controller
from edgekube.apiserver.aggregation.openapi import _document_url
from edgekube.lib.formats.protobuf import records
from tests.support.apiserver.extension_openapi import (
    FLUNDER,
    KIND,
    PATH,
    SPEC,
    offer_v2,
    offer_v3,
)
from tests.support.apiserver.extension_server import (
    API_SERVICES,
    http_request,
    register_api_service,
    until,
    wait_for_availability,
)

GNOSTIC = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"


async def definitions(api):
    return (await api.get("/openapi/v2"))["definitions"]


@pytest.mark.parametrize("offer", [offer_v3, offer_v2])
async def test_extension_server_kinds_appear_in_openapi_v2_and_v3(extended, wardle, offer):
    offer(wardle)
    before = await definitions(extended)
    tag = dict((await extended.send("GET", "/openapi/v2")).headers)["ETag"]
    await register_api_service(extended, wardle)

    async def is_published():
        found = await definitions(extended)
        return found if FLUNDER in found else None

    found = await until(is_published)
    assert found.keys() - before.keys() == {FLUNDER, SPEC}
    assert found[FLUNDER]["properties"]["spec"] == {"$ref": f"#/definitions/{SPEC}"}
    assert {name: found[name] for name in before} == before, "built-in definitions must not change"
    assert dict((await extended.send("GET", "/openapi/v2")).headers)["ETag"] != tag
    response = await extended.send("GET", "/openapi/v2", accept=GNOSTIC)
    assert FLUNDER.encode() in response.body
    assert list(records(memoryview(response.body)))
    url = (await extended.get("/openapi/v3"))["paths"][PATH]["serverRelativeURL"]
    code, document = await http_request(extended, url)
    assert code == 200
    schema = document["components"]["schemas"][FLUNDER]
    assert schema["properties"]["spec"] == {"$ref": f"#/components/schemas/{SPEC}"}


async def test_openapi_is_refreshed_when_extension_server_schema_changes(extended, wardle, monkeypatch):
    monkeypatch.setattr(controller, "PROBE_SECONDS", 0.05)
    monkeypatch.setattr(controller, "OPENAPI_REFRESH_SECONDS", 0.0)
    offer_v3(wardle)
    await register_api_service(extended, wardle)

    async def has_description(text):
        schema = (await definitions(extended)).get(SPEC)
        return schema is not None and schema["properties"]["reference"]["description"] == text

    await until(lambda: has_description("Reference to another flunder."))
    url = (await extended.get("/openapi/v3"))["paths"][PATH]["serverRelativeURL"]
    offer_v3(wardle, text="Another text, of another length.")
    await until(lambda: has_description("Another text, of another length."))
    assert (await extended.get("/openapi/v3"))["paths"][PATH]["serverRelativeURL"] != url


async def test_cached_openapi_is_served_while_extension_server_is_unavailable(extended, wardle):
    offer_v2(wardle)
    await register_api_service(extended, wardle)

    async def is_published():
        return FLUNDER in await definitions(extended)

    await until(is_published)
    await wardle.stop()
    await extended.patch(f"{API_SERVICES}/v1alpha1.wardle.example.com", {"spec": {"service": {"port": 444}}})
    await wait_for_availability(extended, ("False", "ServicePortError"))
    assert await is_published()
    assert (await http_request(extended, f"/openapi/v3/{PATH}"))[0] == 200
    assert (await extended.get("/openapi/v3/api/v1"))["components"]["schemas"]
    await extended.delete(f"{API_SERVICES}/v1alpha1.wardle.example.com")

    async def gone():
        return not await is_published() and PATH not in (await extended.get("/openapi/v3"))["paths"]

    await until(gone)


DEEP = json.loads("[" * 200 + "]" * 200)


@pytest.mark.parametrize(
    "document",
    [
        [],
        "text",
        1,
        {"definitions": None},
        {"definitions": {"a": 1}},
        {"definitions": {FLUNDER: {"x-kubernetes-group-version-kind": "x"}}},
        {"definitions": {FLUNDER: {"x-kubernetes-group-version-kind": [KIND], "properties": 3}}},
        {
            "definitions": {
                FLUNDER: {
                    "x-kubernetes-group-version-kind": [KIND],
                    "properties": {"a": {"$ref": "#/definitions/none"}},
                }
            }
        },
        {"definitions": {FLUNDER: {"x-kubernetes-group-version-kind": [KIND], "type": DEEP}}},
        {"definitions": {FLUNDER: {"x-kubernetes-group-version-kind": [KIND], "required": 7}}},
    ],
)
async def test_malformed_openapi_from_extension_server_is_ignored(extended, wardle, document):
    before = await definitions(extended)
    wardle.documents["/openapi/v2"] = document
    await register_api_service(extended, wardle)

    async def was_requested():
        return any(one[1] == "/openapi/v2" for one in wardle.probes)

    await until(was_requested)
    for _ in range(3):
        await asyncio.sleep(0.03)
        assert await definitions(extended) == before
        assert (await extended.send("GET", "/openapi/v2", accept=GNOSTIC)).code == 200
        assert (await extended.get("/openapi/v3"))["paths"]["api/v1"]


def test_conflicting_openapi_definitions_with_the_same_name_are_renamed():
    built_in = {"io.k8s.a": {"type": "object"}}
    one = {"x.A": {"properties": {"b": {"$ref": "#/definitions/x.B"}}}, "x.B": {"type": "string"}}
    other = {
        "x.A2": {"properties": {"b": {"$ref": "#/definitions/x.B"}}},
        "x.B": {"type": "integer"},
        "io.k8s.a": {"type": "string"},
    }
    found = v2.merge_definitions(built_in, [one, other, one])
    assert found == {
        "io.k8s.a": {"type": "object"},
        **one,
        "x.A2": {"properties": {"b": {"$ref": "#/definitions/x.B_v2"}}},
        "x.B_v2": {"type": "integer"},
    }


@pytest.mark.parametrize("keyword", ["enum", "required"])
def test_string_in_place_of_a_list_is_not_encoded_as_one_item_per_character(keyword):
    def encoded(schema):
        info = {"title": "", "version": ""}
        return gnostic.encode({"swagger": "2.0", "info": info, "paths": {}, "definitions": {"a": schema}})

    assert b"flunder" in encoded({keyword: ["flunder"]})
    assert encoded({keyword: "flunder"}) == encoded({})


def test_long_url_in_the_openapi_index_is_not_requested():
    def requested(url):
        return _document_url(json.dumps({"paths": {PATH: {"serverRelativeURL": url}}}).encode(), PATH)

    assert requested("/openapi/v3/a") == "/openapi/v3/a"
    assert len(requested("/openapi/v3/" + "a" * 100_000)) == 0

"""Tests of merging the OpenAPI v2 and v3 documents of extension API servers into the server's own."""

import json
from types import SimpleNamespace

import pytest

from edgekube.api.openapi import gnostic, v2
from edgekube.api.openapi.sections import section
from edgekube.apiserver.aggregation.openapi import (
    InvalidDocument,
    _document_url,
    _parse_document,
    decompress_json,
)
from tests.support.apiserver.extension_openapi import (
    FLUNDER,
    KIND,
    PATH,
)


def contributed_definitions(document):
    remote = SimpleNamespace(name="wardle", root=f"/{PATH}", group=KIND["group"], version=KIND["version"])
    try:
        parsed = _parse_document(json.dumps(document).encode(), remote, tag="", is_v3=False)
    except InvalidDocument:
        return {}
    return decompress_json(parsed.definitions)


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
def test_malformed_openapi_contributes_no_definitions(document):
    assert contributed_definitions(document) == {}


def test_valid_openapi_contributes_its_kinds():
    valid = {FLUNDER: {"x-kubernetes-group-version-kind": [KIND]}}
    assert contributed_definitions({"definitions": valid}) == valid


def test_conflicting_openapi_definitions_with_the_same_name_are_renamed():
    built_in = {"io.k8s.a": {"type": "object"}}
    one = {"x.A": {"properties": {"b": {"$ref": "#/definitions/x.B"}}}, "x.B": {"type": "string"}}
    other = {
        "x.A2": {"properties": {"b": {"$ref": "#/definitions/x.B"}}},
        "x.B": {"type": "integer"},
        "io.k8s.a": {"type": "string"},
    }
    found = v2.merge_definitions(section(built_in), [one, other, one])
    assert {name: json.loads(bytes(text)) for name, text in found.items()} == {
        "io.k8s.a": {"type": "object"},
        **one,
        "x.A2": {"properties": {"b": {"$ref": "#/definitions/x.B_v2"}}},
        "x.B_v2": {"type": "integer"},
    }


@pytest.mark.parametrize("keyword", ["enum", "required"])
def test_string_in_place_of_a_list_is_not_encoded_as_one_item_per_character(keyword):
    def encoded(schema):
        return gnostic.encode_definition("a", schema)

    assert b"flunder" in encoded({keyword: ["flunder"]})
    assert encoded({keyword: "flunder"}) == encoded({})


def test_long_url_in_the_openapi_index_is_not_requested():
    def requested(url):
        return _document_url(json.dumps({"paths": {PATH: {"serverRelativeURL": url}}}).encode(), PATH)

    assert requested("/openapi/v3/a") == "/openapi/v3/a"
    assert len(requested("/openapi/v3/" + "a" * 100_000)) == 0

"""Tests of merging the OpenAPI v2 and v3 documents of extension API servers into the server's own."""

import json

import pytest

from edgekube.api.openapi import gnostic, v2
from edgekube.apiserver.aggregation.openapi import _document_url
from tests.support.apiserver.extension_openapi import (
    PATH,
)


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

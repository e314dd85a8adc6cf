"""Tests the compact form of schemas."""

import json

from edgekube.api.structural import SchemaCompactor


def test_schemas_that_differ_only_in_documentation_are_one_object():
    compactor = SchemaCompactor()
    first = compactor.compact({"properties": {"description": {"type": "string", "description": "A text."}}})
    second = compactor.compact({"items": {"type": "string", "title": "Another text"}})
    assert first == {"properties": {"description": {"type": "string"}}}
    assert first["properties"]["description"] is second["items"]


def test_values_keep_their_type_and_their_fields():
    values = (1, 1.0, True, {"description": "kept"})
    schema = {"anyOf": [{"default": value, "enum": [value]} for value in values]}
    assert json.dumps(SchemaCompactor().compact(schema)) == json.dumps(schema)

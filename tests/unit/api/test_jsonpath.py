"""Tests the JSONPath subset that printer columns use."""

import pytest

from edgekube.api.jsonpath import JsonPathError, fields, parse

TREE = {
    "spec": {"replicas": 3, "a.b": 1, "list": [1, 2, 3]},
    "status": {"conditions": [{"type": "Ready", "status": "True"}, {"type": "Other", "status": "False"}]},
    "metadata": {"annotations": {"x.y/z": "v"}},
}


@pytest.mark.parametrize(
    ("path", "found"),
    [
        (".spec.replicas", [3]),
        ("{.spec.replicas}", [3]),
        ("$.spec.replicas", [3]),
        (".spec['a.b']", [1]),
        (".spec.list[-1]", [3]),
        (".spec.list[1:]", [2, 3]),
        (".spec.list[*]", [1, 2, 3]),
        ('.status.conditions[?(@.type=="Ready")].status', ["True"]),
        ('.status.conditions[?(@.type != "Ready")].type', ["Other"]),
        (".status.conditions[*].type", ["Ready", "Other"]),
        (".metadata.annotations.x\\.y/z", ["v"]),
        (".nothing.here", []),
        (".spec.list[9]", []),
        (".spec.list[?(@ > 1)]", [2, 3]),
    ],
)
def test_jsonpath_finds_the_matching_values(path, found):
    assert parse(path).find(TREE) == found


@pytest.mark.parametrize("path", [".a[", ".a[?(b)]", ".a]b"])
def test_invalid_jsonpath_is_rejected(path):
    with pytest.raises(JsonPathError):
        parse(path)


def test_jsonpath_splits_into_field_names_unless_it_has_a_list_index():
    assert fields(".spec.replicas") == ("spec", "replicas")
    assert fields(".spec['a.b']") == ("spec", "a.b")
    assert fields(".spec.list[0]") is None


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
@pytest.mark.parametrize("path", ["..*..*", "..[?(@..a)]", ".a" * 300], ids=len)
def test_jsonpath_whose_cost_is_not_linear_is_rejected(path):
    assert parse("..replicas").find(TREE) == [3]
    with pytest.raises(JsonPathError, match="at most"):
        parse(path)

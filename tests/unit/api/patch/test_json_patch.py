"""Tests JSON Patch (RFC 6902) and JSON Merge Patch (RFC 7386)."""

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import BadRequest, Invalid, RequestEntityTooLarge
from edgekube.api.patch import json_patch, merge_patch

# The examples from appendix A of RFC 6902, and edge cases of RFC 6901.
APPLIES = [
    ({"foo": "bar"}, [{"op": "add", "path": "/baz", "value": "qux"}], {"baz": "qux", "foo": "bar"}),
    (
        {"foo": ["bar", "baz"]},
        [{"op": "add", "path": "/foo/1", "value": "qux"}],
        {"foo": ["bar", "qux", "baz"]},
    ),
    (
        {"foo": ["bar"]},
        [{"op": "add", "path": "/foo/-", "value": ["abc", "def"]}],
        {"foo": ["bar", ["abc", "def"]]},
    ),
    ({"foo": ["bar"]}, [{"op": "add", "path": "/foo/1", "value": 1}], {"foo": ["bar", 1]}),
    ({"foo": "bar"}, [{"op": "add", "path": "/foo", "value": None}], {"foo": None}),
    (
        {"foo": "bar"},
        [{"op": "add", "path": "/child", "value": {"grandchild": {}}}],
        {"foo": "bar", "child": {"grandchild": {}}},
    ),
    (
        {"foo": "bar"},
        [{"op": "add", "path": "/baz", "value": "qux", "xyz": 123}],
        {"foo": "bar", "baz": "qux"},
    ),
    ({"baz": "qux", "foo": "bar"}, [{"op": "remove", "path": "/baz"}], {"foo": "bar"}),
    ({"foo": ["bar", "qux", "baz"]}, [{"op": "remove", "path": "/foo/1"}], {"foo": ["bar", "baz"]}),
    (
        {"baz": "qux", "foo": "bar"},
        [{"op": "replace", "path": "/baz", "value": "boo"}],
        {"baz": "boo", "foo": "bar"},
    ),
    ({"foo": [1, 2]}, [{"op": "replace", "path": "/foo/1", "value": 3}], {"foo": [1, 3]}),
    ({"foo": 1}, [{"op": "replace", "path": "", "value": {"bar": 2}}], {"bar": 2}),
    (
        {"foo": {"bar": "baz", "waldo": "fred"}, "qux": {"corge": "grault"}},
        [{"op": "move", "from": "/foo/waldo", "path": "/qux/thud"}],
        {"foo": {"bar": "baz"}, "qux": {"corge": "grault", "thud": "fred"}},
    ),
    (
        {"foo": ["all", "grass", "cows", "eat"]},
        [{"op": "move", "from": "/foo/1", "path": "/foo/3"}],
        {"foo": ["all", "cows", "eat", "grass"]},
    ),
    ({"foo": 1}, [{"op": "move", "from": "/foo", "path": "/foo"}], {"foo": 1}),
    ({"foo": {"a": 1}}, [{"op": "copy", "from": "/foo", "path": "/bar"}], {"foo": {"a": 1}, "bar": {"a": 1}}),
    (
        {"baz": "qux", "foo": ["a", 2, "c"]},
        [{"op": "test", "path": "/baz", "value": "qux"}, {"op": "test", "path": "/foo/1", "value": 2}],
        {"baz": "qux", "foo": ["a", 2, "c"]},
    ),
    (
        {"/": 9, "~1": 10},
        [{"op": "test", "path": "/~01", "value": 10}, {"op": "test", "path": "/~1", "value": 9}],
        {"/": 9, "~1": 10},
    ),
    ({"": 1}, [{"op": "test", "path": "/", "value": 1}], {"": 1}),
    ({"foo": 1}, [{"op": "test", "path": "/gone", "value": None}], {"foo": 1}),
    ({"foo": 1}, [{"op": "test", "path": "/foo", "value": 1.0}], {"foo": 1}),
    ({"foo": 1}, [], {"foo": 1}),
    (
        {"labels": {"a": "b"}},
        [{"op": "replace", "path": "/labels"}, {"op": "add", "path": "/x"}],
        {"labels": None, "x": None},
    ),
    # The patch that `kubectl rollout undo` sends.
    (
        {"spec": {"template": {"a": 1}}, "metadata": {"annotations": {}}},
        [
            {"op": "replace", "path": "/spec/template", "value": {"b": 2}},
            {"op": "replace", "path": "/metadata/annotations", "value": {"x": "y"}},
        ],
        {"spec": {"template": {"b": 2}}, "metadata": {"annotations": {"x": "y"}}},
    ),
]

DOES_NOT_APPLY = [
    ({"foo": "bar"}, {"op": "add", "path": "/baz/bat", "value": "qux"}, "missing path: /baz/bat"),
    ({"baz": "qux"}, {"op": "test", "path": "/baz", "value": "bar"}, "testing value /baz failed"),
    ({"a": 1}, {"op": "test", "path": "/a", "value": True}, "test failed"),
    ({"a": 1}, {"op": "test", "path": "/a", "value": "1"}, "test failed"),
    ({"a": 1}, {"op": "remove", "path": "/b"}, "missing path: /b"),
    ({"a": 1}, {"op": "replace", "path": "/b/c", "value": 1}, "missing path: /b/c"),
    ({"a": [1]}, {"op": "add", "path": "/a/2", "value": 1}, "invalid index"),
    ({"a": [1]}, {"op": "replace", "path": "/a/1", "value": 1}, "invalid index"),
    ({"a": [1]}, {"op": "remove", "path": "/a/-"}, "invalid index"),
    ({"a": [1]}, {"op": "remove", "path": "/a/-2"}, "invalid index"),
    ({"a": [1, 2]}, {"op": "remove", "path": "/a/²"}, "invalid index"),
    ({"a": 1}, {"op": "add", "path": "/a/b", "value": 1}, "missing path"),
    ({"a": 1}, {"op": "add", "path": "a", "value": 1}, "not a JSON pointer"),
    ({"a": 1}, {"op": "add", "value": 1}, "not a JSON pointer"),
    ({"a": 1}, {"op": "frobnicate", "path": "/a"}, "Unexpected kind: frobnicate"),
    ({"a": 1}, {"path": "/a"}, "Unexpected kind"),
    ({"a": 1}, {"op": ["add"], "path": "/a"}, "Unexpected kind"),
    ({"a": {"b": 1}}, {"op": "move", "from": "/a", "path": "/a/b"}, "cannot move into itself"),
    ({"a": 1}, {"op": "copy", "from": "/b", "path": "/c"}, "missing path: /b"),
]


@pytest.mark.parametrize(("tree", "operations", "expected"), APPLIES)
def test_json_patch_gives_the_expected_result_without_modifying_its_inputs(tree, operations, expected):
    before = copy.deepcopy((tree, operations))
    assert json_patch(tree, operations) == expected
    assert (tree, operations) == before


@pytest.mark.parametrize(("tree", "operation", "message"), DOES_NOT_APPLY)
def test_json_patch_with_a_failing_operation_is_rejected_and_changes_nothing(tree, operation, message):
    before = copy.deepcopy(tree)
    with pytest.raises(Invalid) as caught:
        json_patch(tree, [{"op": "add", "path": "/extra", "value": 1}, operation])
    (cause,) = caught.value.causes
    assert message in cause.message
    assert cause.reason == "UnexpectedServerResponse"
    assert tree == before


@pytest.mark.parametrize("patch", [None, {}, "x", [1], [[]], {"op": "add"}])
def test_json_patch_that_is_not_a_list_of_operations_is_a_bad_request(patch):
    with pytest.raises(BadRequest):
        json_patch({}, patch)


def test_json_patch_with_more_than_10000_operations_is_rejected():
    with pytest.raises(RequestEntityTooLarge):
        json_patch({}, [{"op": "test", "path": "/a", "value": None}] * 10_001)


def test_json_patch_result_shares_no_mutable_values_with_its_inputs():
    value = {"x": [1]}
    tree = {"keep": {"y": [2]}}
    result = json_patch(
        tree, [{"op": "add", "path": "/new", "value": value}, {"op": "copy", "from": "/new", "path": "/twin"}]
    )
    result["new"]["x"].append(0)
    result["keep"]["y"].append(0)
    assert (value, tree) == ({"x": [1]}, {"keep": {"y": [2]}})
    assert result["twin"] == {"x": [1]}


# The examples from appendix A of RFC 7386.
MERGES = [
    ({"a": "b"}, {"a": "c"}, {"a": "c"}),
    ({"a": "b"}, {"b": "c"}, {"a": "b", "b": "c"}),
    ({"a": "b"}, {"a": None}, {}),
    ({"a": "b", "b": "c"}, {"a": None}, {"b": "c"}),
    ({"a": ["b"]}, {"a": "c"}, {"a": "c"}),
    ({"a": "c"}, {"a": ["b"]}, {"a": ["b"]}),
    ({"a": {"b": "c"}}, {"a": {"b": "d", "c": None}}, {"a": {"b": "d"}}),
    ({"a": [{"b": "c"}]}, {"a": [1]}, {"a": [1]}),
    (["a", "b"], ["c", "d"], ["c", "d"]),
    ({"a": "b"}, ["c"], ["c"]),
    ({"a": "foo"}, None, None),
    ({"a": "foo"}, "bar", "bar"),
    ({"e": None}, {"a": 1}, {"e": None, "a": 1}),
    ([1, 2], {"a": "b", "c": None}, {"a": "b"}),
    ({}, {"a": {"bb": {"ccc": None}}}, {"a": {"bb": {}}}),
]


@pytest.mark.parametrize(("tree", "patch", "expected"), MERGES)
def test_merge_patch_gives_the_rfc_7386_results_without_modifying_its_inputs(tree, patch, expected):
    before = copy.deepcopy((tree, patch))
    assert merge_patch(tree, patch) == expected
    assert (tree, patch) == before


TREES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.text(max_size=3)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.dictionaries(st.sampled_from("abc/~"), inner, max_size=3)
    ),
    max_leaves=12,
)


def without_nulls(tree):
    if isinstance(tree, dict):
        return {name: without_nulls(value) for name, value in tree.items() if value is not None}
    return tree


@given(TREES, TREES)
def test_merge_patch_is_idempotent(tree, patch):
    before = copy.deepcopy((tree, patch))
    once = merge_patch(tree, patch)
    assert merge_patch(once, patch) == once
    assert (tree, patch) == before


@given(TREES)
def test_merge_patch_applied_to_an_empty_object_returns_the_patch_without_nulls(patch):
    assert merge_patch({}, patch) == without_nulls(patch)


def pointers(tree, path=""):
    yield path
    if isinstance(tree, dict):
        for name, value in tree.items():
            yield from pointers(value, f"{path}/{name.replace('~', '~0').replace('/', '~1')}")
    if isinstance(tree, list):
        for index, value in enumerate(tree):
            yield from pointers(value, f"{path}/{index}")


@given(st.data(), TREES, TREES)
def test_json_patch_test_operation_finds_the_value_that_replace_wrote(data, tree, value):
    path = data.draw(st.sampled_from(list(pointers(tree))))
    before = copy.deepcopy(tree)
    replace = {"op": "replace", "path": path, "value": value}
    check = {"op": "test", "path": path, "value": value}
    once = json_patch(tree, [replace, check])
    assert json_patch(once, [check]) == once
    assert tree == before


@given(st.data(), st.dictionaries(st.sampled_from("ab/~"), TREES, min_size=1))
def test_json_patch_remove_undoes_add(data, tree):
    path = data.draw(st.sampled_from(list(pointers(tree))[1:]))
    where = path.rpartition("/")[0] + "/new"
    parent_is_list = isinstance(
        json_patch(tree, [{"op": "copy", "from": path.rpartition("/")[0], "path": ""}]), list
    )
    if parent_is_list:
        where = path
    add = {"op": "add", "path": where, "value": 1}
    assert json_patch(tree, [add, {"op": "remove", "path": where}]) == tree


@pytest.mark.parametrize("patch", [merge_patch, json_patch])
def test_patch_of_a_too_deeply_nested_document_is_a_bad_request(patch):
    deep = {}
    for _ in range(5000):
        deep = {"a": deep}
    with pytest.raises(BadRequest):
        patch(deep, {"a": deep} if patch is merge_patch else [])


def test_json_patch_copy_operations_cannot_grow_a_document_without_limit():
    doubled = [{"op": "copy", "from": "", "path": f"/{number}"} for number in range(60)]
    assert json_patch({"a": "x" * 1000}, doubled[:5])["4"]
    with pytest.raises(RequestEntityTooLarge):
        json_patch({"a": "x" * 1000}, doubled)


def test_json_patch_rejects_a_list_index_with_thousands_of_digits():
    with pytest.raises(Invalid):
        json_patch({"a": [1]}, [{"op": "remove", "path": "/a/" + "1" * 5000}])


def test_json_patch_accepts_the_kubernetes_extensions_to_rfc_6902():
    operations = [
        {"op": "replace", "path": "/b", "value": 1},
        {"op": "add", "path": "/a/-1", "value": 4},
        {"op": "remove", "path": "/a/-2"},
        {"op": "remove", "path": "/a/01"},
    ]
    assert json_patch({"a": [1, 2, 3]}, operations) == {"a": [1, 4], "b": 1}


def test_json_patch_operations_cannot_exceed_the_depth_limit():
    def nest(levels):
        return json_patch(
            {}, [{"op": "add", "path": "/a" * count, "value": {}} for count in range(1, levels)]
        )

    assert nest(256)
    with pytest.raises(BadRequest, match="nested too deeply"):
        nest(257)


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_json_patch_cannot_copy_more_values_than_a_request_body_may_have():
    doubling = [{"op": "copy", "from": "/a", "path": "/a/-"}]
    assert json_patch({"a": []}, doubling * 2) == {"a": [[], [[]]]}
    with pytest.raises(RequestEntityTooLarge, match="may add at most"):
        json_patch({"a": []}, doubling * 19)

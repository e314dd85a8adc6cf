"""Tests pruning, defaulting and validation with structural schemas, and RE2 semantics for patterns."""

from copy import deepcopy

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from edgekube.api import structural
from edgekube.api.field_errors import FieldErrors

names = st.sampled_from(["a", "b", "c", "d", "metadata", "kind"])
scalars = st.one_of(
    st.none(), st.booleans(), st.integers(-3, 3), st.floats(-2, 2), st.text("ab\n", max_size=3)
)
values = st.recursive(
    scalars,
    lambda v: st.one_of(st.lists(v, max_size=3), st.dictionaries(names, v, max_size=4)),
    max_leaves=12,
)
leaf = st.one_of(
    st.fixed_dictionaries(
        {"type": st.just("string")},
        optional={
            "default": st.text("ab", max_size=2),
            "nullable": st.booleans(),
            "maxLength": st.integers(0, 3),
        },
    ),
    st.fixed_dictionaries(
        {"type": st.just("integer")}, optional={"default": st.integers(-3, 3), "minimum": st.integers(-2, 0)}
    ),
    st.just({"x-kubernetes-int-or-string": True}),
    st.just({"type": "object", "x-kubernetes-preserve-unknown-fields": True}),
    st.just({"type": "object", "x-kubernetes-embedded-resource": True}),
)


def struct(inner):
    more = {
        "x-kubernetes-preserve-unknown-fields": st.just(True),
        "nullable": st.booleans(),
        "default": st.just({}),
    }
    fields = st.dictionaries(names, inner, max_size=4)
    return st.fixed_dictionaries({"type": st.just("object"), "properties": fields}, optional=more)


schemas = st.recursive(
    leaf,
    lambda s: st.one_of(
        struct(s),
        st.builds(lambda i: {"type": "array", "items": i}, s),
        st.builds(lambda i: {"type": "object", "additionalProperties": i}, s),
    ),
    max_leaves=8,
)
roots = struct(schemas)
trees = st.dictionaries(names, values, max_size=5)


def validation_errors(value, schema):
    errors = FieldErrors()
    structural.validate(value, schema, "spec", errors)
    return errors.causes


@given(trees, roots)
def test_structural_schema_pruning_is_idempotent(tree, schema):
    structural.prune(tree, schema)
    once = deepcopy(tree)
    assert structural.prune(tree, schema) == []
    assert tree == once


@given(trees, roots)
def test_structural_schema_defaulting_is_idempotent(tree, schema):
    structural.fill(tree, schema)
    once = deepcopy(tree)
    structural.fill(tree, schema)
    assert tree == once


@given(trees, roots)
@example({"a": None, "b": 1}, {"properties": {"a": {"type": "string"}, "b": {"type": "string"}}})
def test_pruning_adds_no_validation_error_and_removes_only_those_about_null(tree, schema):
    """Like Kubernetes, pruning removes a null field that is not nullable and has no default."""
    before = {cause.message for cause in validation_errors(tree, schema)}
    structural.prune(tree, schema)
    after = {cause.message for cause in validation_errors(tree, schema)}
    assert after <= before
    assert all(message.endswith(': "null"') for message in before - after)


@pytest.mark.parametrize(
    ("pattern", "text", "fits"),
    [
        ("^a$", "a\n", False),
        ("^[[:alpha:]]+$", "a", True),
        ("x(?i)a", "xA", True),
        (r"^\pL$", "é", True),
        (r"^\d$", "٣", False),
        (r"^[\d_]+$", "1_2", True),
        (r"^\D+$", "ab", True),
        (r"\w", "é", False),
        (r"^\s$", " ", True),
        ("b", "abc", True),
        (r"^\.$", ".", True),
        (r"a\z", "a", True),
    ],
)
def test_schema_patterns_follow_re2_semantics(pattern, text, fits):
    assert (not validation_errors(text, {"pattern": pattern})) == fits


def test_schema_pattern_cannot_cause_catastrophic_backtracking():
    # A backtracking engine would not finish, and the test's time limit would stop it.
    assert "should match" in validation_errors("a" * 4000 + "!", {"pattern": "^(a+)+$"})[0].message


def test_number_validation_rejects_infinity_but_tolerates_float_rounding_errors():
    assert validation_errors(float("inf"), {"type": "number", "multipleOf": 0.1})
    assert not validation_errors(1.0, {"type": "number", "enum": [1]})
    assert not validation_errors(0.3, {"type": "number", "multipleOf": 0.1})


def test_pruning_keeps_api_version_kind_and_metadata_of_embedded_resources():
    tree = {"t": {"apiVersion": "v1", "kind": "X", "metadata": {"name": "a"}, "zap": 1}}
    schema = {
        "type": "object",
        "properties": {"t": {"type": "object", "x-kubernetes-embedded-resource": True}},
    }
    assert structural.prune(tree, schema) == ["t.zap"]


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_schema_validation_is_limited_for_the_whole_object():
    schema = {"type": "array", "items": {"type": "string", "enum": ["a", *map(str, range(10_000))]}}
    assert validation_errors(["a"] * 10, schema) == []
    (cause,) = validation_errors(["a"] * 1000, schema)
    assert "needs too much computation" in cause.message
    assert len(validation_errors(["b"] * 100, schema)) < 20, "each error repeats all supported values"

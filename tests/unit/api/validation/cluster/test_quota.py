"""Tests validation of LimitRanges and ResourceQuotas."""

import pytest

from edgekube.api.field_errors import MAX_QUOTED_CHARACTERS, FieldErrors, repeated
from edgekube.api.validation.cluster.quota import limit_range, resource_quota


def causes(check, spec):
    problems = FieldErrors()
    check({"spec": spec}, problems)
    return [(cause.field, cause.message) for cause in problems.causes]


@pytest.mark.parametrize(
    ("item", "field", "message"),
    [
        ({"min": "2", "max": "1"}, "min[cpu]", 'Invalid value: "2": min value 2 is greater than max value 1'),
        (
            {"min": "2", "defaultRequest": "1"},
            "defaultRequest[cpu]",
            'Invalid value: "1": min value 2 is greater than default request value 1',
        ),
        (
            {"min": "2", "default": "1"},
            "default[cpu]",
            'Invalid value: "2": min value 2 is greater than default value 1',
        ),
        (
            {"default": "2", "max": "1"},
            "default[cpu]",
            'Invalid value: "1": default value 2 is greater than max value 1',
        ),
        (
            {"defaultRequest": "2", "default": "1"},
            "defaultRequest[cpu]",
            'Invalid value: "2": default request value 2 is greater than default limit value 1',
        ),
        (
            {"min": "1", "max": "4", "maxLimitRequestRatio": "10"},
            "maxLimitRequestRatio[cpu]",
            'Invalid value: "10": ratio 10 is greater than max/min = 4.000000',
        ),
    ],
)
def test_limit_range_with_contradictory_bounds_is_rejected(item, field, message):
    limits = [{"type": "Container", **{name: {"cpu": amount} for name, amount in item.items()}}]
    assert causes(limit_range, {"limits": limits}) == [(f"spec.limits[0].{field}", message)]


def test_limit_range_type_must_be_standard_or_fully_qualified():
    message = 'Invalid value: "Foo": must be a standard limit type or fully qualified'
    assert causes(limit_range, {"limits": [{"type": "Foo"}]}) == [("spec.limits[0].type", message)]
    assert not causes(limit_range, {"limits": [{"type": "example.com/Foo"}]})


@pytest.mark.parametrize(
    ("name", "operator", "hard", "field"),
    [
        ("BestEffort", "In", "pods", "operator"),
        ("Terminating", "DoesNotExist", "cpu", "operator"),
        ("BestEffort", "Exists", "cpu", "scopeName"),
        ("PriorityClass", "In", "services", "scopeName"),
        ("PriorityClass", "In", "cpu", ""),
        ("BestEffort", "Exists", "pods", ""),
    ],
)
def test_quota_scope_selector_must_use_an_operator_and_resource_that_the_scope_supports(
    name, operator, hard, field
):
    values = {"values": ["a"]} if operator == "In" else {}
    expression = {"scopeName": name, "operator": operator, **values}
    found = causes(resource_quota, {"hard": {hard: "1"}, "scopeSelector": {"matchExpressions": [expression]}})
    path = "spec.scopeSelector.matchExpressions[0]."
    assert [where for where, _ in found] == ([path + field] if field else [])


def test_validation_errors_do_not_repeat_a_long_value_in_every_message():
    quota = {"metadata": {"name": "a"}, "spec": {"scopes": [f"scope-{n}" for n in range(2000)], "hard": {}}}
    errors = FieldErrors()
    resource_quota(quota, errors)
    assert len(errors.causes) >= 2000
    assert sum(len(cause.message) for cause in errors.causes) < 2 * MAX_QUOTED_CHARACTERS


def test_duplicate_detection_returns_the_indexes_of_repeated_list_items():
    assert repeated(["a", "b", "a", {"x": 1, "y": 2}, {"y": 2, "x": 1}, "a"]) == {2, 4, 5}

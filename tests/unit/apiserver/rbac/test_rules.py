"""Tests that each part of a rule limits both what it allows and what its holder may grant."""

import pytest
from msgspec.structs import replace

from edgekube.api.types.rbac_v1 import PolicyRule
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.rbac.rules import allows, count_permissions, uncovered_rules

RULE = PolicyRule(verbs=("get",), api_groups=("",), resources=("pods", "*/scale"), resource_names=("web",))
URL_RULE = PolicyRule(verbs=("get",), non_resource_urls=("/metrics", "/logs/*"))


@pytest.mark.parametrize("field", ["verb", "group", "plural", "subresource", "name"])
def test_rule_allows_no_request_that_differs_in_one_part(field):
    access = AccessRequest(verb="get", plural="pods", name="web")
    assert allows(RULE, access)
    assert not allows(RULE, replace(access, **{field: "other"}))


@pytest.mark.parametrize("value", ["other", "pods/exec", "*"])
@pytest.mark.parametrize(
    ("rule", "field"),
    [
        (RULE, "verbs"),
        (RULE, "api_groups"),
        (RULE, "resources"),
        (RULE, "resource_names"),
        (URL_RULE, "verbs"),
        (URL_RULE, "non_resource_urls"),
    ],
)
def test_rule_does_not_cover_one_with_a_further_entry(rule, field, value):
    assert not uncovered_rules([RULE, URL_RULE], [rule])
    assert uncovered_rules([RULE, URL_RULE], [rule, replace(rule, **{field: (*getattr(rule, field), value)})])


@pytest.mark.parametrize("name", ["web", ""])
def test_rule_for_one_name_does_not_cover_all_names(name):
    for_one = replace(RULE, resource_names=(name,))
    for_all = replace(RULE, resource_names=())
    assert not uncovered_rules([for_all], [for_one])
    assert uncovered_rules([for_one], [for_all])


def test_resources_and_urls_count_toward_the_limit_on_the_size_of_a_role():
    assert count_permissions([RULE, URL_RULE]) == 4


def test_wildcard_with_an_empty_subresource_matches_no_resource():
    access = AccessRequest(verb="get", plural="secrets", name="web")
    assert allows(replace(RULE, resources=("*",)), access)
    assert not allows(replace(RULE, resources=("*/",)), access)

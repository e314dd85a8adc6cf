"""PolicyRules: whether a rule allows a request, and whether rules cover other rules. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from edgekube.api.helpers.wildcards import matches_url, matches_value
from edgekube.api.types.rbac_v1 import PolicyRule
from edgekube.apiserver.base.authorization import AccessRequest

ALL = "*"
LONG_WORD = 256


def allows(rule: PolicyRule, access: AccessRequest) -> bool:
    """Whether a rule allows a request."""
    if not matches_value(rule.verbs, access.verb):
        return False
    if not access.plural:
        return any(matches_url(url, access.path) for url in rule.non_resource_urls)
    return (
        matches_value(rule.api_groups, access.group)
        and _resource(rule.resources, access.plural, access.subresource)
        and (not rule.resource_names or access.name in rule.resource_names)
    )


def _resource(resources: Sequence[str], plural: str, subresource: str) -> bool:
    full = f"{plural}/{subresource}" if subresource else plural
    return (
        ALL in resources or full in resources or (bool(subresource) and f"{ALL}/{subresource}" in resources)
    )


def uncovered_rules(owned: Sequence[PolicyRule], wanted: Iterable[PolicyRule]) -> list[PolicyRule]:
    """Return the permissions in `wanted` that `owned` does not cover: a privilege escalation."""
    return [
        single
        for rule in wanted
        for single in _singles(rule)
        if not any(_covers(own, single) for own in owned)
    ]


def count_permissions(rules: Iterable[PolicyRule]) -> int:
    """Return how many permissions `uncovered_rules` splits rules into; those with very long words count as several."""
    count = 0
    for rule in rules:
        words = (
            *rule.verbs,
            *rule.api_groups,
            *rule.resources,
            *rule.resource_names,
            *rule.non_resource_urls,
        )
        objects = len(rule.api_groups) * len(rule.resources) * (len(rule.resource_names) or 1)
        weight = 1 + max(map(len, words), default=0) // LONG_WORD
        count += len(rule.verbs) * (objects + len(rule.non_resource_urls)) * weight
    return count


def _singles(rule: PolicyRule) -> Iterator[PolicyRule]:
    """Split a rule into rules of one verb and one resource or path each."""
    for verb, url in product(rule.verbs, rule.non_resource_urls):
        yield PolicyRule(verbs=(verb,), non_resource_urls=(url,))
    names = rule.resource_names or ("",)
    for verb, group, resource, name in product(rule.verbs, rule.api_groups, rule.resources, names):
        yield PolicyRule(
            verbs=(verb,), api_groups=(group,), resources=(resource,), resource_names=(name,) if name else ()
        )


def _covers(own: PolicyRule, single: PolicyRule) -> bool:
    if not matches_value(own.verbs, single.verbs[0]):
        return False
    if single.non_resource_urls:
        return any(matches_url(url, single.non_resource_urls[0]) for url in own.non_resource_urls)
    plural, _, subresource = single.resources[0].partition("/")
    named = not own.resource_names or bool(
        single.resource_names and single.resource_names[0] in own.resource_names
    )
    return (
        named
        and matches_value(own.api_groups, single.api_groups[0])
        and _resource(own.resources, plural, subresource)
    )


def describe(rule: PolicyRule) -> str:
    """Return a rule as kube-apiserver prints missing ones."""
    if rule.non_resource_urls:
        return f"{{NonResourceURLs:{_list(rule.non_resource_urls)}, Verbs:{_list(rule.verbs)}}}"
    names = f", ResourceNames:{_list(rule.resource_names)}" if rule.resource_names else ""
    return f"{{APIGroups:{_list(rule.api_groups)}, Resources:{_list(rule.resources)}{names}, Verbs:{_list(rule.verbs)}}}"


def _list(values: Sequence[str]) -> str:
    return "[" + " ".join(f'"{value}"' for value in values) + "]"

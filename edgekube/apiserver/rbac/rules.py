"""Checks whether a PolicyRule allows a request, and compares the permissions of two sets of rules.

The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from edgekube.api.helpers.wildcards import matches_url, matches_value
from edgekube.api.types.rbac_v1 import PolicyRule
from edgekube.apiserver.base.authorization import AccessRequest

ALL = "*"
LONG_ENTRY_LENGTH = 256
"""Each multiple of this length in a rule's longest entry makes its permissions count once more."""


def allows(rule: PolicyRule, access: AccessRequest) -> bool:
    """Return whether a rule allows a request."""
    if not matches_value(rule.verbs, access.verb):
        return False
    if not access.plural:
        return any(matches_url(url, access.path) for url in rule.non_resource_urls)
    return (
        matches_value(rule.api_groups, access.group)
        and _matches_resource(rule.resources, access.plural, access.subresource)
        and (not rule.resource_names or access.name in rule.resource_names)
    )


def _matches_resource(resources: Sequence[str], plural: str, subresource: str) -> bool:
    full = f"{plural}/{subresource}" if subresource else plural
    return (
        ALL in resources or full in resources or (bool(subresource) and f"{ALL}/{subresource}" in resources)
    )


def uncovered_rules(owned: Sequence[PolicyRule], requested: Iterable[PolicyRule]) -> list[PolicyRule]:
    """Return the individual permissions in `requested` that `owned` does not include.

    Granting any of them would be a privilege escalation.
    """
    return [
        permission
        for rule in requested
        for permission in _split_rule(rule)
        if not any(_covers(owned_rule, permission) for owned_rule in owned)
    ]


def count_permissions(rules: Iterable[PolicyRule]) -> int:
    """Return the number of individual permissions in RBAC rules.

    This estimates the cost of the privilege escalation check. The permissions of a rule count several times
    if the rule contains a very long string, such as a resource name.
    """
    count = 0
    for rule in rules:
        entries = (
            *rule.verbs,
            *rule.api_groups,
            *rule.resources,
            *rule.resource_names,
            *rule.non_resource_urls,
        )
        objects = len(rule.api_groups) * len(rule.resources) * (len(rule.resource_names) or 1)
        weight = 1 + max(map(len, entries), default=0) // LONG_ENTRY_LENGTH
        count += len(rule.verbs) * (objects + len(rule.non_resource_urls)) * weight
    return count


def _split_rule(rule: PolicyRule) -> Iterator[PolicyRule]:
    """Split a rule into rules that each have one verb and one resource or path."""
    for verb, url in product(rule.verbs, rule.non_resource_urls):
        yield PolicyRule(verbs=(verb,), non_resource_urls=(url,))
    names = rule.resource_names or ("",)
    for verb, group, resource, name in product(rule.verbs, rule.api_groups, rule.resources, names):
        yield PolicyRule(
            verbs=(verb,), api_groups=(group,), resources=(resource,), resource_names=(name,) if name else ()
        )


def _covers(owned_rule: PolicyRule, permission: PolicyRule) -> bool:
    if not matches_value(owned_rule.verbs, permission.verbs[0]):
        return False
    if permission.non_resource_urls:
        return any(matches_url(url, permission.non_resource_urls[0]) for url in owned_rule.non_resource_urls)
    plural, _, subresource = permission.resources[0].partition("/")
    named = not owned_rule.resource_names or bool(
        permission.resource_names and permission.resource_names[0] in owned_rule.resource_names
    )
    return (
        named
        and matches_value(owned_rule.api_groups, permission.api_groups[0])
        and _matches_resource(owned_rule.resources, plural, subresource)
    )


def describe(rule: PolicyRule) -> str:
    """Format a rule the way kube-apiserver prints a missing permission."""
    if rule.non_resource_urls:
        return f"{{NonResourceURLs:{_list(rule.non_resource_urls)}, Verbs:{_list(rule.verbs)}}}"
    names = f", ResourceNames:{_list(rule.resource_names)}" if rule.resource_names else ""
    return (
        f"{{APIGroups:{_list(rule.api_groups)}, Resources:{_list(rule.resources)}{names}, "
        f"Verbs:{_list(rule.verbs)}}}"
    )


def _list(values: Sequence[str]) -> str:
    return "[" + " ".join(f'"{value}"' for value in values) + "]"

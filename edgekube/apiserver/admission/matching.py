"""Matching of writes against rules, selectors and conditions of webhooks and policies (admissionregistration/v1). Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.api.helpers.wildcards import matches_value
from edgekube.api.selectors import LabelMatcher, label_matcher
from edgekube.api.types import meta_v1
from edgekube.apiserver.base.admission import Attributes
from edgekube.lib.json_types import JsonObject

EXEMPT_RESOURCES = frozenset(
    {
        "validatingwebhookconfigurations",
        "mutatingwebhookconfigurations",
        "validatingadmissionpolicies",
        "validatingadmissionpolicybindings",
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicybindings",
    }
)
"""Their own configuration passes always, or a broken one could never be mended."""
GROUP = "admissionregistration.k8s.io"


def is_exempt(attributes: Attributes) -> bool:
    """Whether webhooks and policies never see a write: those to their own configuration."""
    row = attributes.target.row
    return (row.group == GROUP and row.plural in EXEMPT_RESOURCES) or row.group in {
        "authentication.k8s.io",
        "authorization.k8s.io",
    }


def rules_match(rules: Iterable[JsonObject], attributes: Attributes, versions: frozenset[str]) -> bool:
    """Whether any rule matches this write; `versions` are all served versions of the resource (matchPolicy Equivalent)."""
    return any(_rule_matches(rule, attributes, versions) for rule in rules)


def _rule_matches(rule: JsonObject, attributes: Attributes, versions: frozenset[str]) -> bool:
    row = attributes.target.row
    scope = rule.get("scope", "*")
    if scope != "*" and (scope == "Namespaced") != row.namespaced:
        return False
    names = rule.get("resourceNames")
    if names and attributes.name not in names:
        return False
    allowed = rule.get("apiVersions") or ()
    return (
        matches_value(rule.get("operations") or (), attributes.operation)
        and matches_value(rule.get("apiGroups") or (), row.group)
        and ("*" in allowed or bool(versions & set(allowed)))
        and any(
            _resource_matches(one, row.plural, attributes.subresource) for one in rule.get("resources") or ()
        )
    )


def _resource_matches(allowed: str, plural: str, subresource: str) -> bool:
    resource, slash, sub = allowed.partition("/")
    if resource not in {plural, "*"}:
        return False
    return not subresource if not slash else sub in {subresource, "*"}


@dataclass(frozen=True, slots=True)
class Selectors:
    """Label selectors on the object and on its namespace (objectSelector, namespaceSelector)."""

    namespace: LabelMatcher
    object: LabelMatcher

    @classmethod
    def of(cls, tree: JsonObject) -> "Selectors":
        """Read `namespaceSelector` and `objectSelector`; absent ones match everything."""
        found = [
            label_matcher(msgspec.convert(tree.get(name) or {}, meta_v1.LabelSelector))
            for name in ("namespaceSelector", "objectSelector")
        ]
        return cls(*found)

    def choose(self, attributes: Attributes, namespace: Mapping[str, str] | None) -> bool:
        """Whether both selectors match; `namespace` are the namespace's labels, None for cluster-scoped objects."""
        if namespace is not None and not self.namespace.matches(namespace):
            return False
        forms = [attributes.obj, *([attributes.old] if attributes.old else [])]
        return self.object.empty or any(
            self.object.matches((form.get("metadata") or {}).get("labels") or {}) for form in forms
        )

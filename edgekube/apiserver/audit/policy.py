"""Parses and evaluates the audit policy (audit.k8s.io/v1 Policy).

The policy sets the level of detail that is logged for each request. The functions in this module do no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from edgekube.api.helpers.wildcards import matches_url
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject

LEVELS = ("None", "Metadata", "Request", "RequestResponse")
STAGES = ("RequestReceived", "ResponseStarted", "ResponseComplete", "Panic")
ALL = "*"


class InvalidAuditPolicy(EdgekubeError):
    """The policy file is not a valid audit policy."""


@dataclass(frozen=True, slots=True)
class Rule:
    """One rule of an audit policy. The first rule that matches a request applies."""

    level: str
    tree: JsonObject
    omitted: frozenset[str]
    omit_managed_fields: bool
    """Whether managedFields are omitted from logged objects."""


@dataclass(frozen=True, slots=True)
class Policy:
    """The rules of an audit policy, in order."""

    rules: Sequence[Rule]

    def of(self, user: User, access: AccessRequest) -> Rule:
        """Return the first rule that matches a request, or a rule with level `None` if none does."""
        return next((rule for rule in self.rules if _matches(rule.tree, user, access)), NO_AUDIT_RULE)


NO_AUDIT_RULE = Rule("None", {}, frozenset(), omit_managed_fields=False)
DEFAULT_POLICY = Policy((Rule("Metadata", {}, frozenset({"RequestReceived"}), omit_managed_fields=False),))
"""The policy that applies if an audit log is configured without a policy file.

It is the minimal example from the Kubernetes documentation.
"""


def policy_of(tree: Any) -> Policy:
    """Parse an audit Policy object. Raise InvalidAuditPolicy if it is invalid."""
    if not isinstance(tree, dict) or (tree.get("apiVersion"), tree.get("kind")) != (
        "audit.k8s.io/v1",
        "Policy",
    ):
        raise InvalidAuditPolicy(
            "audit policy: the file must have kind Policy and apiVersion audit.k8s.io/v1"
        )
    rules = tree.get("rules")
    if not isinstance(rules, list) or not rules:
        raise InvalidAuditPolicy("audit policy: rules: Required value: at least one rule is required")
    omitted = _stages(tree.get("omitStages"), "omitStages")
    omit_managed_fields = bool(tree.get("omitManagedFields"))
    return Policy(
        tuple(
            _rule(rule, f"rules[{index}]", omitted, omit_managed_fields=omit_managed_fields)
            for index, rule in enumerate(rules)
        )
    )


def _rule(tree: Any, field_path: str, omitted: frozenset[str], *, omit_managed_fields: bool) -> Rule:
    if not isinstance(tree, dict) or tree.get("level") not in LEVELS:
        raise InvalidAuditPolicy(
            f"audit policy: {field_path}.level: Unsupported value: supported values: {', '.join(LEVELS)}"
        )
    if tree.get("nonResourceURLs") and (tree.get("resources") or tree.get("namespaces")):
        raise InvalidAuditPolicy(
            f"audit policy: {field_path}: rules cannot apply to both regular resources and non-resource URLs"
        )
    rule_stages = _stages(tree.get("omitStages"), f"{field_path}.omitStages")
    return Rule(
        tree["level"],
        tree,
        omitted | rule_stages,
        omit_managed_fields=bool(tree.get("omitManagedFields", omit_managed_fields)),
    )


def _stages(value: Any, field_path: str) -> frozenset[str]:
    stages = frozenset(value or ())
    if not stages <= set(STAGES):
        raise InvalidAuditPolicy(
            f"audit policy: {field_path}: Unsupported value: supported values: {', '.join(STAGES)}"
        )
    return stages


def _matches(rule: JsonObject, user: User, access: AccessRequest) -> bool:
    if (users := rule.get("users")) and user.name not in users:
        return False
    if (groups := rule.get("userGroups")) and not set(groups) & set(user.groups):
        return False
    if (verbs := rule.get("verbs")) and access.verb not in verbs:
        return False
    if rule.get("namespaces") or rule.get("resources"):
        return bool(access.plural) and _matches_resource(rule, access)
    if urls := rule.get("nonResourceURLs"):
        return not access.plural and any(matches_url(url, access.path) for url in urls)
    return True


def _matches_resource(rule: JsonObject, access: AccessRequest) -> bool:
    if (namespaces := rule.get("namespaces")) and access.namespace not in namespaces:
        return False
    return not rule.get("resources") or any(_matches_group(each, access) for each in rule["resources"])


def _matches_group(tree: JsonObject, access: AccessRequest) -> bool:
    if tree.get("group", "") != access.group:
        return False
    if (names := tree.get("resourceNames")) and access.name not in names:
        return False
    rule_resources = tree.get("resources")
    if not rule_resources:
        return True
    full = f"{access.plural}/{access.subresource}" if access.subresource else access.plural
    matching_patterns = (
        {ALL, full, f"{access.plural}/*", f"*/{access.subresource}"} if access.subresource else {ALL, full}
    )
    return bool(matching_patterns & set(rule_resources))

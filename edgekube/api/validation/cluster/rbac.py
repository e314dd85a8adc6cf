"""Validates Roles, ClusterRoles and their bindings (pkg/apis/rbac/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

_SUBJECTS = ("ServiceAccount", "User", "Group")
_GROUP = "rbac.authorization.k8s.io"


def role(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a Role. Unlike a ClusterRole, it cannot have nonResourceURLs."""
    _rules(tree, errors, namespaced=True)


def cluster_role(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the rules and the aggregation rule of a ClusterRole."""
    _rules(tree, errors, namespaced=False)

    if "aggregationRule" in tree:
        path = "aggregationRule.clusterRoleSelectors"
        selectors = tree["aggregationRule"].get("clusterRoleSelectors", ())
        if not selectors:
            errors.required(path, "at least one clusterRoleSelector required if aggregationRule is non-nil")
        for index, selector in enumerate(selectors):
            label_selector(selector, f"{path}[{index}]", errors)


def role_binding(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a RoleBinding."""
    _binding(tree, errors, roles=("Role", "ClusterRole"))


def cluster_role_binding(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ClusterRoleBinding."""
    _binding(tree, errors, roles=("ClusterRole",))


def binding_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the roleRef of a RoleBinding or ClusterRoleBinding.

    Args:
        tree: The updated binding.
        old: The stored binding, before the update.
    """
    if tree.get("roleRef") != old.get("roleRef"):
        errors.invalid("roleRef", tree.get("roleRef"), "cannot change roleRef")


def _rules(tree: JsonObject, errors: FieldErrors, *, namespaced: bool) -> None:
    for index, rule in enumerate(tree.get("rules") or ()):
        path = f"rules[{index}]"
        if not rule.get("verbs"):
            errors.required(f"{path}.verbs", "verbs must contain at least one value")
        urls = rule.get("nonResourceURLs")
        if urls and namespaced:
            errors.invalid(
                f"{path}.nonResourceURLs", urls, "namespaced rules cannot apply to non-resource URLs"
            )
        elif urls:
            if any(rule.get(name) for name in ("apiGroups", "resources", "resourceNames")):
                errors.invalid(
                    f"{path}.nonResourceURLs",
                    urls,
                    "rules cannot apply to both regular resources and non-resource URLs",
                )
        else:
            if not rule.get("apiGroups"):
                errors.required(f"{path}.apiGroups", "resource rules must supply at least one api group")
            if not rule.get("resources"):
                errors.required(f"{path}.resources", "resource rules must supply at least one resource")


def _binding(tree: JsonObject, errors: FieldErrors, *, roles: tuple[str, ...]) -> None:
    ref = tree.get("roleRef") or {}
    errors.one_of(ref, "apiGroup", "roleRef", supported=(_GROUP,))
    errors.one_of(ref, "kind", "roleRef", supported=roles)
    errors.check_present(ref, "name", "roleRef")
    errors.well_formed(ref, "roleRef", name=names.path_segment)
    for index, subject in enumerate(tree.get("subjects") or ()):
        path = f"subjects[{index}]"
        errors.one_of(subject, "kind", path, supported=_SUBJECTS)
        errors.check_present(subject, "name", path)
        group = "" if subject.get("kind") == "ServiceAccount" else _GROUP
        if subject.get("apiGroup", "") != group and subject.get("kind") in _SUBJECTS:
            errors.unsupported(f"{path}.apiGroup", subject.get("apiGroup", ""), (group,))
        if group:
            continue
        errors.well_formed(subject, path, name=names.subdomain)
        if "Role" not in roles and not subject.get("namespace"):
            # Only a RoleBinding may omit the namespace of a ServiceAccount. It defaults to the namespace of
            # the binding.
            errors.required(f"{path}.namespace")

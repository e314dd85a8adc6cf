"""Sets the defaults of RoleBindings and ClusterRoleBindings (pkg/apis/rbac/v1/defaults.go)."""

from typing import Any

GROUP = "rbac.authorization.k8s.io"


def binding(tree: dict[str, Any]) -> None:
    """Set the default API group in a binding's roleRef and in its User and Group subjects."""
    users_and_groups = [
        subject for subject in tree.get("subjects") or () if subject.get("kind") in {"User", "Group"}
    ]
    for reference in (tree.get("roleRef", {}), *users_and_groups):
        if not reference.get("apiGroup"):
            reference["apiGroup"] = GROUP

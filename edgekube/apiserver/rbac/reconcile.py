"""Reconciles the default roles and bindings at startup.

Rules and subjects that an administrator has added are kept. The functions in this module do no I/O.
"""

from typing import TypeVar

import msgspec

from edgekube.api.types.rbac_v1 import ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, Subject
from edgekube.apiserver.rbac.bootstrap_policy import AUTO_UPDATE
from edgekube.apiserver.rbac.rules import uncovered_rules

R = TypeVar("R", ClusterRole, Role)
B = TypeVar("B", ClusterRoleBinding, RoleBinding)


def role(current: R, desired: R) -> R | None:
    """Return the role with any missing default permissions added, or None if it needs no update."""
    missing: tuple[PolicyRule, ...] = (
        () if _auto_update_disabled(current) else tuple(uncovered_rules(current.rules, desired.rules))
    )
    return msgspec.structs.replace(current, rules=(*current.rules, *missing)) if missing else None


def binding(current: B, desired: B) -> B | None:
    """Return the binding with any missing default subjects added, or None if it needs no update."""
    if _auto_update_disabled(current) or current.role_ref != desired.role_ref:
        return None
    missing: tuple[Subject, ...] = tuple(
        subject for subject in desired.subjects if subject not in current.subjects
    )
    return msgspec.structs.replace(current, subjects=(*current.subjects, *missing)) if missing else None


def _auto_update_disabled(current: ClusterRole | ClusterRoleBinding | Role | RoleBinding) -> bool:
    return current.metadata.annotations.get(AUTO_UPDATE) == "false"

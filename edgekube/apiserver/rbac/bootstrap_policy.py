"""Builds the default ClusterRoles, Roles and their bindings.

See "Default roles and role bindings" in the Kubernetes documentation.

The tables of roles use a short notation for PolicyRules. A resource rule lists verbs, API groups and
resources, as in `get,list apps deployments,replicasets`. An optional fourth field lists resource names. The
name `core` stands for the core API group, and `a+b` stands for two groups. A rule for URL paths has two
fields, as in `get /metrics`.
"""

from edgekube.api.kinds.rbac_v1 import GROUP
from edgekube.api.types import meta_v1
from edgekube.api.types.rbac_v1 import (
    AggregationRule,
    ClusterRole,
    ClusterRoleBinding,
    PolicyRule,
    Role,
    RoleBinding,
    RoleRef,
    Subject,
)
from edgekube.apiserver.rbac.component_roles import CLUSTER_ROLE_SUBJECTS, CLUSTER_ROLES, ROLE_SUBJECTS, ROLES
from edgekube.apiserver.rbac.controller_roles import CONTROLLER_ROLES
from edgekube.apiserver.rbac.user_facing_roles import ADMIN, EDIT, NODE_SSH, VIEW

BOOTSTRAPPING_LABELS = {"kubernetes.io/bootstrapping": "rbac-defaults"}
AUTO_UPDATE = "rbac.authorization.kubernetes.io/autoupdate"
"""The annotation that, when set to "false", prevents an object from being updated at startup."""
AGGREGATE_LABEL_PREFIX = "rbac.authorization.k8s.io/aggregate-to-"
CONTROLLER = "system:controller:"
SYSTEM = "kube-system"

SubjectRefs = tuple[tuple[str, str], ...]

CORE = "core"
VERB_SETS = {
    "READ": "get,list,watch",
    "WRITE": "create,delete,deletecollection,patch,update",
    "ALL": "create,delete,deletecollection,get,list,patch,update,watch",
    "EVENTS": "create,patch,update",
}


def _meta(name: str, labels: dict[str, str], namespace: str = "") -> meta_v1.ObjectMeta:
    return meta_v1.ObjectMeta(
        name=name,
        namespace=namespace,
        labels={**BOOTSTRAPPING_LABELS, **labels},
        annotations={AUTO_UPDATE: "true"},
    )


def _role(name: str, granted: tuple[PolicyRule, ...], labels: dict[str, str] | None = None) -> ClusterRole:
    return ClusterRole(metadata=_meta(name, labels or {}), rules=granted)


def _aggregated_role(name: str, labels: dict[str, str] | None = None) -> ClusterRole:
    """Return a ClusterRole that aggregates the roles labeled `aggregate-to-<name>`."""
    selector = meta_v1.LabelSelector(match_labels={f"{AGGREGATE_LABEL_PREFIX}{name}": "true"})
    rule = AggregationRule(cluster_role_selectors=(selector,))
    return ClusterRole(metadata=_meta(name, labels or {}), aggregation_rule=rule)


def _aggregate_to_role(name: str, text: str) -> ClusterRole:
    return _role(f"system:aggregate-to-{name}", rules(text), {f"{AGGREGATE_LABEL_PREFIX}{name}": "true"})


def _subjects(subjects: SubjectRefs) -> tuple[Subject, ...]:
    return tuple(
        Subject(kind=kind, name=name, namespace=SYSTEM)
        if kind == "ServiceAccount"
        else Subject(kind=kind, name=name, api_group=GROUP)
        for kind, name in subjects
    )


def _binding(role: str, subjects: SubjectRefs) -> ClusterRoleBinding:
    ref = RoleRef(api_group=GROUP, kind="ClusterRole", name=role)
    return ClusterRoleBinding(metadata=_meta(role, {}), role_ref=ref, subjects=_subjects(subjects))


def cluster_roles() -> tuple[ClusterRole, ...]:
    """Return the default ClusterRoles."""
    return (
        *(_role(name, rules(text)) for name, text in CLUSTER_ROLES.items()),
        _aggregated_role("admin"),
        _aggregated_role("edit", {f"{AGGREGATE_LABEL_PREFIX}admin": "true"}),
        _aggregated_role("view", {f"{AGGREGATE_LABEL_PREFIX}edit": "true"}),
        _aggregate_to_role("admin", ADMIN),
        _aggregate_to_role("edit", EDIT),
        _aggregate_to_role("view", VIEW),
        _role("edgekube:node-ssh", rules(NODE_SSH)),
        *(_role(f"{CONTROLLER}{name}", rules(text)) for name, text in CONTROLLER_ROLES.items()),
    )


def cluster_role_bindings() -> tuple[ClusterRoleBinding, ...]:
    """Return the default ClusterRoleBindings."""
    return (
        *(_binding(role, subjects) for role, subjects in CLUSTER_ROLE_SUBJECTS.items()),
        *(_binding(f"{CONTROLLER}{name}", (("ServiceAccount", name),)) for name in CONTROLLER_ROLES),
    )


def roles() -> tuple[Role, ...]:
    """Return the default Roles."""
    return tuple(
        Role(metadata=_meta(name, {}, namespace), rules=rules(text))
        for (namespace, name), text in ROLES.items()
    )


def role_bindings() -> tuple[RoleBinding, ...]:
    """Return the default RoleBindings."""
    return tuple(
        RoleBinding(
            metadata=_meta(name, {}, namespace),
            role_ref=RoleRef(api_group=GROUP, kind="Role", name=role),
            subjects=_subjects(subjects),
        )
        for (namespace, name, role), subjects in ROLE_SUBJECTS.items()
    )


def rules(*texts: str) -> tuple[PolicyRule, ...]:
    """Parse each line of the given texts as one PolicyRule."""
    return tuple(_rule(line.split()) for text in texts for line in text.strip().splitlines())


def _rule(fields: list[str]) -> PolicyRule:
    verbs = tuple(VERB_SETS.get(fields[0], fields[0]).split(","))
    if len(fields) == 2:
        return PolicyRule(verbs=verbs, non_resource_urls=tuple(fields[1].split(",")))
    groups = tuple("" if group == CORE else group for group in fields[1].split("+"))
    names = tuple(fields[3].split(",")) if len(fields) == 4 else ()
    return PolicyRule(
        verbs=verbs, api_groups=groups, resources=tuple(fields[2].split(",")), resource_names=names
    )

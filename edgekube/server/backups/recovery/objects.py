"""Decides which saved objects of a namespace to create again, and in which order. This module does no I/O."""

import copy
from collections.abc import Container, Iterable, Mapping, Sequence

from edgekube.api.edge import users
from edgekube.api.helpers.persistent_volumes import without_binding_annotations
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX
from edgekube.lib.json_types import JsonObject

CLAIM = "PersistentVolumeClaim"
ROLE_BINDING = "RoleBinding.rbac.authorization.k8s.io"
PREREQUISITES = (CLAIM, "PushedImage.edgekube.io", "NetworkPolicy.networking.k8s.io")
"""Without one of these, a pod could get an empty volume, a public image of the same name, or no firewall."""
CONFIGURATION = ("ServiceAccount", "Secret", "ConfigMap", "LimitRange", "Service")
WORKLOADS = (
    "Pod",
    "ReplicationController",
    "ReplicaSet.apps",
    "Deployment.apps",
    "StatefulSet.apps",
    "DaemonSet.apps",
    "Job.batch",
    "CronJob.batch",
)
OTHER_KINDS = "*"
ORDER = (*PREREQUISITES, *CONFIGURATION, OTHER_KINDS, *WORKLOADS, "ResourceQuota")
"""A new quota refuses all objects until its usage is known, so it comes last."""
DERIVED_KINDS = frozenset({"Namespace", "Event", "Lease.coordination.k8s.io"})
BUILT_IN_OWNERS = frozenset({*WORKLOADS, "Service", "Endpoints", "Node"})
JOB_LABELS = ("controller-uid", "batch.kubernetes.io/controller-uid")


def kind_of(tree: JsonObject) -> str:
    """Return the kind of an object or of an owner reference with its group, such as `Job.batch`."""
    return f"{tree['kind']}.{tree['apiVersion'].rpartition('/')[0]}".rstrip(".")


def without_former_users(
    saved: Sequence[JsonObject], current_uids: Container[str]
) -> tuple[list[JsonObject], list[str]]:
    """Take the users who were removed or replaced out of the saved RoleBindings.

    A binding refers to a user only by name, so it would give its role to the next user with that name.

    Args:
        saved: The value of `Source.objects`.
        current_uids: The UIDs of the ServiceAccounts of the present users.

    Returns:
        The objects of the namespace, and a warning for each role that a user does not get back.
    """
    namespace = saved[0]["metadata"]["name"]
    unchanged = {each["metadata"]["name"] for each in saved if each["metadata"]["uid"] in current_uids}
    kept = []
    warnings = []
    for tree in saved:
        if kind_of(tree) == ROLE_BINDING and (subjects := tree.get("subjects")):
            former = set(map(_user_of, subjects)) - unchanged - {""}
            warnings += [
                f"the user {name} was removed or replaced, so the role {tree['roleRef']['name']} is not "
                "restored. To grant it again, use `edgekube user add` or `kubectl create rolebinding`"
                for name in sorted(former)
            ]
            if remaining := [each for each in subjects if _user_of(each) not in former]:
                kept.append(tree | {"subjects": remaining})
        elif tree["metadata"].get("namespace", namespace) == namespace:
            kept.append(tree)
    return kept, warnings


def _user_of(subject: JsonObject) -> str:
    """Return the name of the edgekube user that a subject of a binding refers to, or "" for any other."""
    name: str = subject["name"]
    if subject["kind"] == "ServiceAccount":
        return name if subject.get("namespace") == users.NAMESPACE else ""
    prefix = f"{SERVICE_ACCOUNT_PREFIX}{users.NAMESPACE}:"
    return name.removeprefix(prefix) if subject["kind"] == "User" and name.startswith(prefix) else ""


def plan_objects(saved: Iterable[JsonObject]) -> list[JsonObject]:
    """Return the objects to create, in order."""
    needed = (each for each in saved if not (_is_derived(each) or _has_finished(each)))
    return sorted(
        needed, key=lambda each: ORDER.index(kind_of(each) if kind_of(each) in ORDER else OTHER_KINDS)
    )


def _is_derived(tree: JsonObject) -> bool:
    """Return whether a controller creates an equivalent object. An operator would create a new password."""
    kind = kind_of(tree)
    meta = tree["metadata"]
    controllers = {kind_of(each) for each in meta.get("ownerReferences", ()) if each.get("controller")}
    if kind == CLAIM:
        return "Pod" in controllers
    return (
        kind in DERIVED_KINDS
        or bool(controllers if kind == "Pod" else controllers & BUILT_IN_OWNERS)
        or (kind, meta["name"]) == ("ConfigMap", "kube-root-ca.crt")
        or "endpoints.kubernetes.io/managed-by" in meta.get("labels", {})
    )


def _has_finished(tree: JsonObject) -> bool:
    """Return whether a Job or a pod has ended. It might otherwise initialize the restored data again."""
    status = tree.get("status", {})
    if kind_of(tree) == "Job.batch":
        conditions = {each["type"] for each in status.get("conditions", ()) if each["status"] == "True"}
        return bool(conditions & {"Complete", "Failed"})
    return kind_of(tree) == "Pod" and status.get("phase") in TERMINAL_PHASES


def as_new(saved: JsonObject) -> JsonObject:
    """Return a copy of an object without the fields that belong to its earlier life."""
    tree = copy.deepcopy(saved)
    tree.pop("status", None)
    kept = {"name", "namespace", "labels", "annotations"}
    meta = {name: value for name, value in tree["metadata"].items() if name in kept}
    tree["metadata"] = meta
    spec = tree.get("spec", {})
    match kind_of(tree):
        case "PersistentVolumeClaim":
            meta["annotations"] = without_binding_annotations(meta.get("annotations", {}))
        case "Pod":
            _remove(spec, "ephemeralContainers")
            if any("persistentVolumeClaim" in each for each in spec.get("volumes", ())):
                _remove(spec, "nodeName")
        case "Job.batch" if not spec.get("manualSelector"):
            _remove(spec, "selector")
            _remove(meta.get("labels", {}), *JOB_LABELS)
            _remove(spec["template"].get("metadata", {}).get("labels", {}), *JOB_LABELS)
        case "Secret" if tree.get("type") == "kubernetes.io/service-account-token":
            _remove(tree, "data")
            _remove(meta["annotations"], "kubernetes.io/service-account.uid")
    return tree


def with_new_addresses(service: JsonObject) -> JsonObject:
    """Return a copy of a Service for which the API server allocates the cluster IPs and node ports."""
    service = copy.deepcopy(service)
    _remove(service["spec"], "clusterIP", "clusterIPs", "healthCheckNodePort")
    for port in service["spec"].get("ports", ()):
        _remove(port, "nodePort")
    return service


def ownership_of(saved: JsonObject, new_uids: Mapping[str, str]) -> JsonObject:
    """Return the metadata that gives a new object its field managers, and those owners that were restored."""
    meta = saved["metadata"]
    owners = [
        each | {"uid": new_uids[each["uid"]]}
        for each in meta.get("ownerReferences", ())
        if each["uid"] in new_uids
    ]
    fields = {"ownerReferences": owners, "managedFields": meta.get("managedFields")}
    return {name: value for name, value in fields.items() if value}


def _remove(tree: JsonObject, *names: str) -> None:
    for name in names:
        tree.pop(name, None)

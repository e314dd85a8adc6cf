"""Computes the quota usage of Pods (pkg/quota/v1/evaluator/core/pods.go in Kubernetes)."""

from collections.abc import Callable, Iterable, Mapping

from edgekube.api import quantity
from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import texts_of_pod
from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonMapping

_COMPUTE = ("cpu", "memory", "ephemeral-storage")
_NAMES = frozenset(
    {
        "pods",
        "count/pods",
        *_COMPUTE,
        *(f"{side}.{name}" for side in ("requests", "limits") for name in _COMPUTE),
    }
)
_REQUIRED = frozenset({"cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"})
"""The resources that every container must specify if a quota limits them."""
_HUGE = ("hugepages-", "requests.hugepages-")


def pod_names(name: str) -> bool:
    """Return whether a resource name in a ResourceQuota, such as `requests.cpu`, limits pods."""
    return name in _NAMES or name.startswith(_HUGE) or _extended(name)


def _extended(name: str) -> bool:
    """Return whether a name has the form `requests.<domain>/<name>` with a non-Kubernetes domain."""
    domain, slash, _ = name.partition("/")
    return (
        bool(slash)
        and name.startswith("requests.")
        and not (domain == "requests.kubernetes.io" or domain.endswith(".kubernetes.io"))
        and not domain.endswith(".storage.k8s.io")
    )


def is_download_pod(pod: JsonMapping) -> bool:
    """Return whether a pod only downloads images. It runs nothing, and only the server can create one."""
    return DOWNLOADS_FOR_ANNOTATION in (pod["metadata"].get("annotations") or {})


def pod_usage(pod: JsonMapping, now: float) -> dict[str, str]:
    """Return the quota usage of a pod. A pod that has terminated counts only toward `count/pods`."""
    usage = {"count/pods": "1"}
    if not uses_resources(pod, now):
        return usage
    usage["pods"] = "1"
    for name, amount in texts_of_pod(pod["spec"], "requests").items():
        if name in _COMPUTE or name.startswith("hugepages-"):
            usage[name] = usage[f"requests.{name}"] = amount
        elif "/" in name:
            usage[f"requests.{name}"] = amount
    for name, amount in texts_of_pod(pod["spec"], "limits").items():
        if name in _COMPUTE:
            usage[f"limits.{name}"] = amount
    return usage


def uses_resources(pod: JsonMapping, now: float) -> bool:
    """Return whether a pod still uses resources at `now`, in Unix seconds.

    A pod uses no resources once it has terminated, or once its deletion grace period has expired.
    """
    if (pod.get("status") or {}).get("phase") in TERMINAL_PHASES:
        return False
    since = pod["metadata"].get("deletionTimestamp")
    grace = pod["metadata"].get("deletionGracePeriodSeconds")
    if not since or grace is None:
        return True
    return now <= parse_time(since) + int(grace)


def missing_in_pod(names: Iterable[str], pod: JsonMapping) -> str:
    """Describe the resources that a quota limits but the pod's containers do not specify.

    Returns:
        A text such as "cpu for: app,sidecar", or "" if nothing is missing.
    """
    spec = pod["spec"]
    required = _REQUIRED.intersection(names)
    pod_level = _specified_resources(spec)
    lacking: dict[str, set[str]] = {}
    for container in (*(spec.get("containers") or ()), *(spec.get("initContainers") or ())):
        for name in required - pod_level - _specified_resources(container):
            lacking.setdefault(name, set()).add(container["name"])
    return "; ".join(f"{name} for: {','.join(sorted(lacking[name]))}" for name in sorted(lacking))


def _specified_resources(container: JsonMapping) -> set[str]:
    """Return the quota resource names, such as `requests.cpu`, that a container or PodSpec sets."""
    resources = container.get("resources") or {}
    requests = resources.get("requests") or {}
    limits = resources.get("limits") or {}
    return {*requests, *(f"requests.{name}" for name in requests), *(f"limits.{name}" for name in limits)}


# --- scopes


def _terminating(pod: JsonMapping) -> bool:
    return pod["spec"].get("activeDeadlineSeconds") is not None


def _best_effort(pod: JsonMapping) -> bool:
    spec = pod["spec"]
    resource_holders = [*(spec.get("containers") or ()), *(spec.get("initContainers") or ()), spec]
    return not any(
        quantity.parse(str(amount)) > 0
        for entry in resource_holders
        for side in ("requests", "limits")
        for name, amount in ((entry.get("resources") or {}).get(side) or {}).items()
        if name in {"cpu", "memory"}
    )


def _across_namespaces(pod: JsonMapping) -> bool:
    affinity = pod["spec"].get("affinity") or {}
    for kind in ("podAffinity", "podAntiAffinity"):
        entry = affinity.get(kind) or {}
        terms = list(entry.get("requiredDuringSchedulingIgnoredDuringExecution") or ())
        terms += [
            weighted.get("podAffinityTerm") or {}
            for weighted in entry.get("preferredDuringSchedulingIgnoredDuringExecution") or ()
        ]
        if any(term.get("namespaces") or term.get("namespaceSelector") is not None for term in terms):
            return True
    return False


_SCOPES: Mapping[str, Callable[[JsonMapping], bool]] = {
    "Terminating": _terminating,
    "NotTerminating": lambda pod: not _terminating(pod),
    "BestEffort": _best_effort,
    "NotBestEffort": lambda pod: not _best_effort(pod),
    "CrossNamespacePodAffinity": _across_namespaces,
}
_OPERATORS: Mapping[str, Callable[[str, Iterable[str]], bool]] = {
    "In": lambda name, values: bool(name) and name in values,
    "NotIn": lambda name, values: name not in values,
    "Exists": lambda name, _values: bool(name),
    "DoesNotExist": lambda name, _values: not name,
}


def selects_class(scope: JsonMapping, name: str) -> bool:
    """Return whether a ResourceQuota scope expression matches a class, such as a PriorityClass.

    `name` is the name of the object's class, or "" if the object has none.
    """
    return _OPERATORS[scope.get("operator", "Exists")](name, scope.get("values") or ())


def pod_in_scope(scope: JsonMapping, pod: JsonMapping) -> bool:
    """Return whether a pod matches a quota scope."""
    name = scope.get("scopeName", "")
    if name == "PriorityClass":
        return selects_class(scope, pod["spec"].get("priorityClassName", ""))
    check = _SCOPES.get(name)
    return check is not None and check(pod)

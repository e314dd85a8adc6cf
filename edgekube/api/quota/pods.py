"""Quota usage of Pods (pkg/quota/v1/evaluator/core/pods.go in Kubernetes)."""

from collections.abc import Callable, Iterable, Mapping

from edgekube.api import quantity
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
"""What every container must say when a quota limits it."""
_HUGE = ("hugepages-", "requests.hugepages-")


def pod_names(name: str) -> bool:
    """Whether a quota name is about pods."""
    return name in _NAMES or name.startswith(_HUGE) or _extended(name)


def _extended(name: str) -> bool:
    """`requests.<domain>/<name>`, but nothing of kubernetes.io."""
    domain, slash, _ = name.partition("/")
    return (
        bool(slash)
        and name.startswith("requests.")
        and not (domain == "requests.kubernetes.io" or domain.endswith(".kubernetes.io"))
        and not domain.endswith(".storage.k8s.io")
    )


def pod_usage(pod: JsonMapping, now: float) -> dict[str, str]:
    """Return what one pod uses: ended ones only count as objects."""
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
    """Whether a pod still uses resources: not when it has ended, or should have been deleted long ago."""
    if (pod.get("status") or {}).get("phase") in TERMINAL_PHASES:
        return False
    since = pod["metadata"].get("deletionTimestamp")
    grace = pod["metadata"].get("deletionGracePeriodSeconds")
    if not since or grace is None:
        return True
    return now <= parse_time(since) + int(grace)


def missing_in_pod(names: Iterable[str], pod: JsonMapping) -> str:
    """Return the limited resources that containers do not specify, and which containers."""
    spec = pod["spec"]
    required = _REQUIRED.intersection(names)
    whole = _said(spec)
    lacking: dict[str, set[str]] = {}
    for container in (*(spec.get("containers") or ()), *(spec.get("initContainers") or ())):
        for name in required - whole - _said(container):
            lacking.setdefault(name, set()).add(container["name"])
    return "; ".join(f"{name} for: {','.join(sorted(lacking[name]))}" for name in sorted(lacking))


def _said(container: JsonMapping) -> set[str]:
    resources = container.get("resources") or {}
    requests = resources.get("requests") or {}
    limits = resources.get("limits") or {}
    return {*requests, *(f"requests.{name}" for name in requests), *(f"limits.{name}" for name in limits)}


# --- scopes


def _terminating(pod: JsonMapping) -> bool:
    return pod["spec"].get("activeDeadlineSeconds") is not None


def _best_effort(pod: JsonMapping) -> bool:
    spec = pod["spec"]
    everybody = [*(spec.get("containers") or ()), *(spec.get("initContainers") or ()), spec]
    return not any(
        quantity.parse(str(amount)) > 0
        for one in everybody
        for side in ("requests", "limits")
        for name, amount in ((one.get("resources") or {}).get(side) or {}).items()
        if name in {"cpu", "memory"}
    )


def _across_namespaces(pod: JsonMapping) -> bool:
    affinity = pod["spec"].get("affinity") or {}
    for kind in ("podAffinity", "podAntiAffinity"):
        one = affinity.get(kind) or {}
        terms = list(one.get("requiredDuringSchedulingIgnoredDuringExecution") or ())
        terms += [
            weighted.get("podAffinityTerm") or {}
            for weighted in one.get("preferredDuringSchedulingIgnoredDuringExecution") or ()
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
    """Whether a scope's expression holds for the name of a class; "" is none."""
    return _OPERATORS[scope.get("operator", "Exists")](name, scope.get("values") or ())


def pod_in_scope(scope: JsonMapping, pod: JsonMapping) -> bool:
    """Whether a pod is within a scope."""
    name = scope.get("scopeName", "")
    if name == "PriorityClass":
        return selects_class(scope, pod["spec"].get("priorityClassName", ""))
    check = _SCOPES.get(name)
    return check is not None and check(pod)

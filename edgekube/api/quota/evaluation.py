"""Computes the quota usage of objects and decides whether a write fits within the quotas.

Objects and quotas are JSON dictionaries. A usage maps the resource names of a quota, such as `requests.cpu`
or `count/jobs.batch`, to quantities. The logic and the messages follow pkg/quota/v1 in Kubernetes.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from edgekube.api import quantity
from edgekube.api.helpers.pod_resources import text
from edgekube.api.quota.claims import claim_in_scope, claim_names, claim_usage, device_names, device_usage
from edgekube.api.quota.pods import is_download_pod, missing_in_pod, pod_in_scope, pod_names, pod_usage
from edgekube.lib.json_types import JsonMapping

Usage = dict[str, str]
COUNT = "count/"
PLAIN_COUNTS = frozenset({"configmaps", "replicationcontrollers", "resourcequotas", "secrets"})
"""The resources whose object count a quota can also limit without the `count/` prefix."""


def _no_scope(_scope: JsonMapping, _obj: JsonMapping) -> bool:
    return False


def _nothing_missing(_names: Iterable[str], _obj: JsonMapping) -> str:
    return ""


def _never_exempt(_obj: JsonMapping) -> bool:
    return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluator:
    """The functions that compute the quota usage for the objects of one API resource."""

    usage: Callable[[JsonMapping, float], Usage]
    """Returns the usage of an object at a given time, in Unix seconds."""
    names: Callable[[str], bool]
    """Returns whether this evaluator handles a resource name in a quota."""
    in_scope: Callable[[JsonMapping, JsonMapping], bool] = _no_scope
    """Returns whether an object matches a scope (a ScopedResourceSelectorRequirement)."""
    missing: Callable[[Iterable[str], JsonMapping], str] = _nothing_missing
    """Describes the limited resources that an object fails to specify, or returns "" if there are none."""
    is_exempt: Callable[[JsonMapping], bool] = _never_exempt
    """Returns whether no quota applies to an object."""


# --- services


def _service_usage(service: JsonMapping, _now: float) -> Usage:
    spec = service.get("spec") or {}
    ports = spec.get("ports") or ()
    kind = spec.get("type", "ClusterIP")
    node_ports = len(ports)
    if kind == "LoadBalancer" and spec.get("allocateLoadBalancerNodePorts") is False:
        node_ports = sum(1 for port in ports if port.get("nodePort"))
    return {
        "services": "1",
        "count/services": "1",
        "services.nodeports": str(node_ports if kind in {"NodePort", "LoadBalancer"} else 0),
        "services.loadbalancers": str(int(kind == "LoadBalancer")),
    }


_SERVICE_NAMES = frozenset({"services", "count/services", "services.nodeports", "services.loadbalancers"})

# The resources with their own evaluator. For these, an update can also increase the usage.
EVALUATORS: Mapping[str, Evaluator] = {
    "pods": Evaluator(
        usage=pod_usage,
        names=pod_names,
        in_scope=pod_in_scope,
        missing=missing_in_pod,
        is_exempt=is_download_pod,
    ),
    "services": Evaluator(usage=_service_usage, names=_SERVICE_NAMES.__contains__),
    "persistentvolumeclaims": Evaluator(usage=claim_usage, names=claim_names, in_scope=claim_in_scope),
    "resourceclaims.resource.k8s.io": Evaluator(usage=device_usage, names=device_names),
}


def evaluator_of(resource: str) -> Evaluator:
    """Return the evaluator for a group resource, such as `pods` or `jobs.batch`.

    A resource that is not in EVALUATORS gets an evaluator that only counts objects.
    """
    return EVALUATORS.get(resource) or _counting(resource)


def _counting(resource: str) -> Evaluator:
    names = frozenset({COUNT + resource, *({resource} & PLAIN_COUNTS)})
    return Evaluator(usage=lambda _obj, _now: dict.fromkeys(names, "1"), names=names.__contains__)


def resources_of(names: Iterable[str]) -> set[str]:
    """Return the API resources whose objects count toward the given limits of a ResourceQuota.

    `names` are keys of the quota's `spec.hard`. For example, the result for `requests.cpu` is `pods`.
    """
    found = set()
    for name in names:
        owner = next((resource for resource, evaluator in EVALUATORS.items() if evaluator.names(name)), None)
        if owner:
            found.add(owner)
        elif name.startswith(COUNT):
            found.add(name.removeprefix(COUNT))
        elif name in PLAIN_COUNTS:
            found.add(name)
    return found


# --- scopes


def scopes_of(quota: JsonMapping) -> list[JsonMapping]:
    """Return every scope of a quota as a scope selector expression."""
    spec = quota.get("spec") or {}
    short = [{"scopeName": name, "operator": "Exists"} for name in spec.get("scopes") or ()]
    return [*short, *((spec.get("scopeSelector") or {}).get("matchExpressions") or ())]


def matches_quota(quota: JsonMapping, evaluator: Evaluator, obj: JsonMapping, hard: Iterable[str]) -> bool:
    """Return whether a quota applies to an object.

    Args:
        evaluator: The evaluator for the object's resource.
        hard: The resource names that the quota limits.
    """
    if evaluator.is_exempt(obj):
        return False
    return any(map(evaluator.names, hard)) and all(evaluator.in_scope(s, obj) for s in scopes_of(quota))


# --- arithmetic


def total(usages: Iterable[Mapping[str, str]], names: Iterable[str]) -> Usage:
    """Add up the quota usage of several objects for each resource name in `names`.

    A resource that none of the objects uses gets "0".
    """
    result = dict.fromkeys(names, "0")
    for usage in usages:
        for name in result.keys() & usage.keys():
            result[name] = plus(result[name], usage[name])
    return result


def plus(left: str, right: str) -> str:
    """Add two resource quantities.

    The result has the format of `left`, or the format of `right` if `left` is zero.
    """
    first = quantity.parse(left)
    return text(first + quantity.parse(right), left if first else right)


def minus(left: str, right: str) -> str:
    """Subtract the quantity `right` from `left`. A negative result becomes zero."""
    return text(max(quantity.parse(left) - quantity.parse(right), Decimal(0)), left)


def delta(evaluator: Evaluator, obj: JsonMapping, old: JsonMapping | None) -> Usage:
    """Return the additional quota usage that a write causes.

    Args:
        obj: The object after the write.
        old: The object before the write, or None to charge the full usage.

    Returns:
        The increase for each resource name. Names whose usage does not increase are omitted.
    """
    new = evaluator.usage(obj, 0)
    before = evaluator.usage(old, 0) if old is not None else {}
    found = {n: minus(amount, before[n]) if n in before else amount for n, amount in new.items()}
    return {name: amount for name, amount in found.items() if quantity.parse(amount) > 0}


# --- admission decisions


@dataclass(frozen=True, slots=True)
class QuotaDecision:
    """The result of checking a create or update against the ResourceQuotas of its namespace."""

    refusal: str = ""
    """The reason why the write is rejected, or "" if it is allowed."""
    charges: tuple[tuple[str, Mapping[str, str]], ...] = ()
    """Pairs of a quota's name and the usage to add to that quota."""
    cause: str = ""
    """The reason in the problem catalog for the refusal."""


def decide(
    quotas: Sequence[JsonMapping], evaluator: Evaluator, obj: JsonMapping, old: JsonMapping | None
) -> QuotaDecision:
    """Decide whether a write fits within the quotas, based on the status of each quota.

    Args:
        quotas: The ResourceQuotas of the object's namespace.
        evaluator: The evaluator for the object's resource.
        obj: The object after the write.
        old: The stored object, or None if the write creates it.
    """
    matching = []
    for quota in quotas:
        status = quota.get("status") or {}
        hard = status.get("hard") or {}
        used = status.get("used") or {}
        if not matches_quota(quota, evaluator, obj, hard):
            continue
        name = quota["metadata"]["name"]
        limited = sorted(filter(evaluator.names, hard))
        if missing := evaluator.missing(limited, obj):
            return QuotaDecision(
                f"failed quota: {name}: must specify {missing}", cause="QuotaRequiresResources"
            )
        if unknown := [n for n in limited if n not in used]:
            return QuotaDecision(f"status unknown for quota: {name}, resources: {','.join(unknown)}")
        # If an update moves an object into the scope of a quota, its full usage is charged.
        is_counted = old is not None and matches_quota(quota, evaluator, old, hard)
        matching.append((name, hard, used, is_counted))
    costs = {
        known: delta(evaluator, obj, old if known else None) for known in {entry[-1] for entry in matching}
    }
    charges = []
    for name, hard, used, is_counted in matching:
        requested = {n: amount for n, amount in costs[is_counted].items() if n in hard}
        exceeded = [
            n for n in requested if quantity.parse(plus(used[n], requested[n])) > quantity.parse(hard[n])
        ]
        if exceeded:
            return QuotaDecision(
                f"exceeded quota: {name}, requested: {_pretty(requested, exceeded)}, "
                f"used: {_pretty(used, exceeded)}, limited: {_pretty(hard, exceeded)}",
                cause="QuotaExceeded",
            )
        if requested:
            charges.append((name, requested))
    return QuotaDecision(charges=tuple(charges))


def _pretty(amounts: Mapping[str, str], names: Iterable[str]) -> str:
    return ",".join(f"{name}={amounts[name]}" for name in sorted(names))


def charged(quota: JsonMapping, cost: Mapping[str, str]) -> dict[str, Any]:
    """Return a copy of a ResourceQuota with the usage in `cost` added to `status.used`."""
    return _with_used(quota, {n: plus(quota["status"]["used"].get(n, "0"), c) for n, c in cost.items()})


def refunded(quota: JsonMapping, cost: Mapping[str, str]) -> dict[str, Any]:
    """Return a copy of a ResourceQuota with the usage in `cost` subtracted from `status.used`."""
    used = (quota.get("status") or {}).get("used") or {}
    return _with_used(quota, {n: minus(used[n], c) for n, c in cost.items() if n in used})


def _with_used(quota: JsonMapping, changes: Mapping[str, str]) -> dict[str, Any]:
    status = quota.get("status") or {}
    return {**quota, "status": {**status, "used": {**(status.get("used") or {}), **changes}}}

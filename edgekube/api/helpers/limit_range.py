"""Applies the defaults and checks the bounds of LimitRanges.

Objects and limit items are JSON trees. The behavior and the messages are those of
plugin/pkg/admission/limitranger in Kubernetes. The functions in this module do no I/O.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal

from edgekube.api.helpers.pod_resources import amounts, texts_of_pod
from edgekube.lib.json_types import JsonObject

ANNOTATION = "kubernetes.io/limit-ranger"
_Check = Callable[[str, str, str, Mapping[str, str], Mapping[str, str]], str]


def items_of(ranges: Iterable[JsonObject], kind: str) -> list[JsonObject]:
    """Return the LimitRange items of one type: Container, Pod or PersistentVolumeClaim."""
    return [i for r in ranges for i in (r.get("spec") or {}).get("limits") or () if i.get("type") == kind]


# --- defaults


def apply_defaults(pod: JsonObject, ranges: Sequence[JsonObject]) -> None:
    """Set the missing requests and limits of a pod's containers to the LimitRange defaults.

    The pod is modified in place. An annotation on the pod lists the requests and limits that were set.
    """
    notes: list[str] = []
    for item in items_of(ranges, "Container"):
        defaults = {"limits": item.get("default") or {}, "requests": item.get("defaultRequest") or {}}
        for field, container_kind in (("containers", "container"), ("initContainers", "init container")):
            for container in pod["spec"].get(field) or ():
                notes += _fill_defaults(container, defaults, container_kind)
    if notes:
        pod["metadata"].setdefault("annotations", {})[ANNOTATION] = "LimitRanger plugin set: " + "; ".join(
            notes
        )


def _fill_defaults(
    container: JsonObject, defaults: Mapping[str, Mapping[str, str]], container_kind: str
) -> Iterable[str]:
    for side, noun in (("requests", "request"), ("limits", "limit")):
        current = (container.get("resources") or {}).get(side) or {}
        added = {name: value for name, value in defaults[side].items() if name not in current}
        if added:
            container.setdefault("resources", {})[side] = {**current, **added}
            yield f"{', '.join(sorted(added))} {noun} for {container_kind} {container['name']}"


# --- bounds


def pod_errors(pod: JsonObject, ranges: Sequence[JsonObject]) -> list[str]:
    """Return a message for each LimitRange constraint that a pod or its containers violate."""
    spec = pod["spec"]
    problems: list[str] = []
    for item in items_of(ranges, "Container"):
        for container in (*(spec.get("containers") or ()), *(spec.get("initContainers") or ())):
            resources = container.get("resources") or {}
            problems += _check_bounds(item, resources.get("requests") or {}, resources.get("limits") or {})
    for item in items_of(ranges, "Pod"):
        problems += _check_bounds(item, texts_of_pod(spec, "requests"), texts_of_pod(spec, "limits"))
    return problems


def claim_errors(claim: JsonObject, ranges: Sequence[JsonObject]) -> list[str]:
    """Return a message for each LimitRange constraint that a PersistentVolumeClaim violates."""
    requests = ((claim.get("spec") or {}).get("resources") or {}).get("requests") or {}
    problems: list[str] = []
    for item in items_of(ranges, "PersistentVolumeClaim"):
        for field, check in (("min", _minimum), ("max", _maximum_request)):
            for name, bound in sorted((item.get(field) or {}).items()):
                problems.append(check("PersistentVolumeClaim", name, bound, requests, {}))
    return [problem for problem in problems if problem]


def join_errors(problems: Sequence[str]) -> str:
    """Join several error messages into one, as Kubernetes' utilerrors.Aggregate does."""
    distinct = list(dict.fromkeys(problems))
    return distinct[0] if len(distinct) == 1 else f"[{', '.join(distinct)}]"


def _check_bounds(item: JsonObject, requests: Mapping[str, str], limits: Mapping[str, str]) -> list[str]:
    found = [
        check(item["type"], name, bound, requests, limits)
        for field, check in _CHECKS
        for name, bound in sorted((item.get(field) or {}).items())
    ]
    return [problem for problem in found if problem]


def _minimum(kind: str, name: str, bound: str, requests: Mapping[str, str], limits: Mapping[str, str]) -> str:
    start = f"minimum {name} usage per {kind} is {bound}"
    if name not in requests:
        return f"{start}.  No request is specified"
    if _amount(requests[name]) < _amount(bound):
        return f"{start}, but request is {requests[name]}"
    if name in limits and _amount(limits[name]) < _amount(bound):
        return f"{start}, but limit is {limits[name]}"
    return ""


def _maximum(kind: str, name: str, bound: str, requests: Mapping[str, str], limits: Mapping[str, str]) -> str:
    start = f"maximum {name} usage per {kind} is {bound}"
    if name not in limits:
        return f"{start}.  No limit is specified"
    if _amount(limits[name]) > _amount(bound):
        return f"{start}, but limit is {limits[name]}"
    if name in requests and _amount(requests[name]) > _amount(bound):
        return f"{start}, but request is {requests[name]}"
    return ""


def _maximum_request(
    kind: str, name: str, bound: str, requests: Mapping[str, str], _limits: Mapping[str, str]
) -> str:
    start = f"maximum {name} usage per {kind} is {bound}"
    if name not in requests:
        return f"{start}.  No request is specified"
    return f"{start}, but request is {requests[name]}" if _amount(requests[name]) > _amount(bound) else ""


def _ratio(kind: str, name: str, bound: str, requests: Mapping[str, str], limits: Mapping[str, str]) -> str:
    start = f"{name} max limit to request ratio per {kind} is {bound}"
    request = _amount(requests.get(name, "0"))
    limit = _amount(limits.get(name, "0"))
    if not request:
        return f"{start}, but no request is specified or request is 0"
    if not limit:
        return f"{start}, but no limit is specified or limit is 0"
    ratio = limit / request
    return f"{start}, but provided ratio is {ratio:.6f}" if ratio > _amount(bound) else ""


def _amount(text: str) -> Decimal:
    return amounts({"": text})[""]


_CHECKS: tuple[tuple[str, _Check], ...] = (
    ("min", _minimum),
    ("max", _maximum),
    ("maxLimitRequestRatio", _ratio),
)

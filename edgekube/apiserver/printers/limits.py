"""Printers of autoscalers, disruption budgets, quotas and LimitRanges."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, UNKNOWN, Printer, age, columns, integer, name, spec, status
from edgekube.lib.json_types import JsonObject

AUTO = "<auto>"
UNSET = "<unset>"
SHOWN_METRICS = 2
WORKLOAD = "N/A"
SOURCES = {
    "Resource": "resource",
    "Pods": "pods",
    "Object": "object",
    "External": "external",
    "ContainerResource": "containerResource",
}


def _metric(kind: str, target: JsonObject, found: JsonObject) -> str:
    """Return `current/target` of one metric, `cpu: 12%/80%` for resources."""
    source = SOURCES.get(kind, "")
    goal = (target.get(source) or {}).get("target") or {}
    current = (found.get(source) or {}).get("current") or {} if found.get("type") == kind else {}
    resource = kind in ("Resource", "ContainerResource")
    if kind == "Pods" or goal.get("averageValue") is not None:
        now = current.get("averageValue", UNKNOWN)
        goal = str(goal.get("averageValue", ""))
        if kind in ("Object", "External"):
            goal += " (avg)"
    elif resource:
        share = current.get("averageUtilization")
        wanted = goal.get("averageUtilization")
        now = UNKNOWN if share is None else f"{share}%"
        goal = AUTO if wanted is None else f"{wanted}%"
    else:
        now = current.get("value", UNKNOWN)
        goal = str(goal.get("value", ""))
    prefix = f"{target[source].get('name', '')}: " if resource and source in target else ""
    return f"{prefix}{now}/{goal}"


def _targets(autoscaler: JsonObject) -> str:
    targets = spec(autoscaler).get("metrics") or ()
    found = status(autoscaler).get("currentMetrics") or ()
    shown = [
        _metric(target.get("type", ""), target, found[index] if index < len(found) else {})
        for index, target in enumerate(targets)
    ]
    if not shown:
        return "<none>"
    text = ", ".join(shown[:SHOWN_METRICS])
    return text if len(shown) <= SHOWN_METRICS else f"{text} + {len(shown) - SHOWN_METRICS} more..."


def autoscaler_cells(autoscaler: JsonObject, now: datetime) -> list[Any]:
    """Return a HorizontalPodAutoscaler's cells."""
    about = spec(autoscaler)
    target = about.get("scaleTargetRef") or {}
    least = about.get("minReplicas")
    return [
        name(autoscaler),
        f"{target.get('kind', '')}/{target.get('name', '')}",
        _targets(autoscaler),
        UNSET if least is None else str(least),
        about.get("maxReplicas", 0),
        status(autoscaler).get("currentReplicas", 0),
        age(autoscaler, now),
    ]


def budget_cells(budget: JsonObject, now: datetime) -> list[Any]:
    """Return a PodDisruptionBudget's cells."""
    least = spec(budget).get("minAvailable")
    most = spec(budget).get("maxUnavailable")
    allowed = status(budget).get("disruptionsAllowed", 0)
    shown = [WORKLOAD if value is None else str(value) for value in (least, most)]
    return [name(budget), *shown, allowed, age(budget, now)]


def quota_cells(quota: JsonObject, now: datetime) -> list[Any]:
    """Return a ResourceQuota's cells: limits apart from all else, used/hard each."""
    hard = status(quota).get("hard") or {}
    used = status(quota).get("used") or {}
    requests: list[str] = []
    limits: list[str] = []
    for resource in sorted(hard):
        text = f"{resource}: {used.get(resource, '0')}/{hard[resource]}"
        (limits if resource.startswith("limits") else requests).append(text)
    return [name(quota), ", ".join(requests), ", ".join(limits), age(quota, now)]


PRINTERS = {
    "horizontalpodautoscalers.autoscaling": Printer(
        columns("Reference", "Targets", "MinPods", "MaxPods", "Replicas", AGE), autoscaler_cells
    ),
    "poddisruptionbudgets.policy": Printer(
        columns("Min Available", "Max Unavailable", integer("Allowed Disruptions"), AGE), budget_cells
    ),
    "resourcequotas": Printer(columns("Request", "Limit", AGE), quota_cells),
}

"""Table printers for HorizontalPodAutoscalers, PodDisruptionBudgets and ResourceQuotas."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, UNKNOWN, Printer, age, columns, integer, name, spec, status
from edgekube.lib.json_types import JsonObject

AUTO = "<auto>"
UNSET = "<unset>"
SHOWN_METRICS = 2
NOT_APPLICABLE = "N/A"
SOURCES = {
    "Resource": "resource",
    "Pods": "pods",
    "Object": "object",
    "External": "external",
    "ContainerResource": "containerResource",
}


def _metric(kind: str, target: JsonObject, metric_status: JsonObject) -> str:
    """Format one autoscaler metric as `current/target`, for example `cpu: 12%/80%`."""
    source = SOURCES.get(kind, "")
    goal = (target.get(source) or {}).get("target") or {}
    current = (
        (metric_status.get(source) or {}).get("current") or {} if metric_status.get("type") == kind else {}
    )
    resource = kind in ("Resource", "ContainerResource")
    if kind == "Pods" or goal.get("averageValue") is not None:
        current_text = current.get("averageValue", UNKNOWN)
        goal = str(goal.get("averageValue", ""))
        if kind in ("Object", "External"):
            goal += " (avg)"
    elif resource:
        utilization = current.get("averageUtilization")
        target_utilization = goal.get("averageUtilization")
        current_text = UNKNOWN if utilization is None else f"{utilization}%"
        goal = AUTO if target_utilization is None else f"{target_utilization}%"
    else:
        current_text = current.get("value", UNKNOWN)
        goal = str(goal.get("value", ""))
    prefix = f"{target[source].get('name', '')}: " if resource and source in target else ""
    return f"{prefix}{current_text}/{goal}"


def _targets(autoscaler: JsonObject) -> str:
    targets = spec(autoscaler).get("metrics") or ()
    statuses = status(autoscaler).get("currentMetrics") or ()
    formatted = [
        _metric(target.get("type", ""), target, statuses[index] if index < len(statuses) else {})
        for index, target in enumerate(targets)
    ]
    if not formatted:
        return "<none>"
    text = ", ".join(formatted[:SHOWN_METRICS])
    return text if len(formatted) <= SHOWN_METRICS else f"{text} + {len(formatted) - SHOWN_METRICS} more..."


def autoscaler_cells(autoscaler: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a HorizontalPodAutoscaler."""
    autoscaler_spec = spec(autoscaler)
    target = autoscaler_spec.get("scaleTargetRef") or {}
    min_replicas = autoscaler_spec.get("minReplicas")
    return [
        name(autoscaler),
        f"{target.get('kind', '')}/{target.get('name', '')}",
        _targets(autoscaler),
        UNSET if min_replicas is None else str(min_replicas),
        autoscaler_spec.get("maxReplicas", 0),
        status(autoscaler).get("currentReplicas", 0),
        age(autoscaler, now),
    ]


def budget_cells(budget: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PodDisruptionBudget."""
    min_available = spec(budget).get("minAvailable")
    max_unavailable = spec(budget).get("maxUnavailable")
    allowed = status(budget).get("disruptionsAllowed", 0)
    formatted = [
        NOT_APPLICABLE if value is None else str(value) for value in (min_available, max_unavailable)
    ]
    return [name(budget), *formatted, allowed, age(budget, now)]


def quota_cells(quota: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ResourceQuota.

    Each resource is shown as `used/hard`. The `limits.*` resources have their own column.
    """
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

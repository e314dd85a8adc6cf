"""Converts Events and HorizontalPodAutoscalers between their API versions.

The conversions are lossless, because data that has no field in the target version is stored in annotations.
The functions in this module do no I/O.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject

_EVENT_FIELDS = {
    "involvedObject": "regarding",
    "message": "note",
    "reportingComponent": "reportingController",
    "source": "deprecatedSource",
    "count": "deprecatedCount",
    "firstTimestamp": "deprecatedFirstTimestamp",
    "lastTimestamp": "deprecatedLastTimestamp",
}
"""Maps core/v1 field names to events.k8s.io/v1 field names (pkg/apis/events/v1/conversion.go)."""
METRICS, BEHAVIOR, CONDITIONS, CURRENT = (
    f"autoscaling.alpha.kubernetes.io/{name}"
    for name in ("metrics", "behavior", "conditions", "current-metrics")
)


def _event(tree: JsonObject) -> JsonObject:
    """Convert a core/v1 Event to events.k8s.io/v1."""
    renamed = {_EVENT_FIELDS.get(name, name): value for name, value in tree.items()}
    renamed.setdefault("eventTime", None)
    return {**renamed, "apiVersion": "events.k8s.io/v1"}


def _core_event(tree: JsonObject) -> JsonObject:
    core_names = {new: old for old, new in _EVENT_FIELDS.items()}
    renamed = {core_names.get(name, name): value for name, value in tree.items()}
    renamed.setdefault("involvedObject", {})
    return {**renamed, "apiVersion": "v1"}


def _autoscaler_v1(tree: JsonObject) -> JsonObject:
    """Convert a HorizontalPodAutoscaler from v2 to v1 (pkg/apis/autoscaling/v1/conversion.go)."""
    spec = dict(tree.get("spec") or {})
    status = dict(tree.get("status") or {})
    metadata = dict(tree.get("metadata") or {})
    annotations = dict(metadata.get("annotations") or {})
    others = []
    for metric in spec.pop("metrics", ()):
        utilization = _cpu_utilization(metric)
        if utilization is not None and "targetCPUUtilizationPercentage" not in spec:
            spec["targetCPUUtilizationPercentage"] = utilization
        else:
            others.append(metric)
    current = []
    for metric in status.pop("currentMetrics", None) or ():
        used = ((metric.get("resource") or {}).get("current") or {}).get("averageUtilization")
        if (metric.get("resource") or {}).get("name") == "cpu" and used is not None:
            status["currentCPUUtilizationPercentage"] = used
        else:
            current.append(metric)
    preserved = {
        METRICS: others,
        BEHAVIOR: spec.pop("behavior", None),
        CONDITIONS: status.pop("conditions", None),
        CURRENT: current,
    }
    annotations.update(
        {name: msgspec.json.encode(value).decode() for name, value in preserved.items() if value}
    )
    if annotations:
        metadata["annotations"] = annotations
    converted = {**tree, "apiVersion": "autoscaling/v1", "metadata": metadata, "spec": spec}
    return {**converted, "status": {"currentReplicas": 0, "desiredReplicas": 0, **status}}


def _cpu_utilization(metric: JsonObject) -> int | None:
    source = metric.get("resource") or {}
    utilization: int | None = (source.get("target") or {}).get("averageUtilization")
    return utilization if metric.get("type") == "Resource" and source.get("name") == "cpu" else None


def _autoscaler_v2(tree: JsonObject) -> JsonObject:
    spec = dict(tree.get("spec") or {})
    status = dict(tree.get("status") or {})
    metadata = dict(tree.get("metadata") or {})
    annotations = dict(metadata.get("annotations") or {})
    preserved = {
        name: _decode_annotation(annotations.pop(name, ""))
        for name in (METRICS, BEHAVIOR, CONDITIONS, CURRENT)
    }
    utilization = spec.pop("targetCPUUtilizationPercentage", None)
    metrics = list(preserved[METRICS] or ())
    if utilization is not None:
        target = {"type": "Utilization", "averageUtilization": utilization}
        metrics.insert(0, {"type": "Resource", "resource": {"name": "cpu", "target": target}})
    used = status.pop("currentCPUUtilizationPercentage", None)
    current = list(preserved[CURRENT] or ())
    if used is not None:
        cpu_status = {"name": "cpu", "current": {"averageUtilization": used}}
        current.insert(0, {"type": "Resource", "resource": cpu_status})
    spec_fields = {"metrics": metrics, "behavior": preserved[BEHAVIOR]}
    spec.update({name: value for name, value in spec_fields.items() if value})
    status_fields = {"conditions": preserved[CONDITIONS], "currentMetrics": current}
    status.update({name: value for name, value in status_fields.items() if value})
    metadata.pop("annotations", None)
    if annotations:
        metadata["annotations"] = annotations
    stored = {**tree, "apiVersion": "autoscaling/v2", "metadata": metadata, "spec": spec}
    return {**stored, "status": status} if status else stored


def _decode_annotation(text: str) -> Any:
    """Decode the JSON in an annotation. Return None if it is empty or invalid."""
    try:
        return decode_json(text) if text else None
    except MalformedData:
        return None


CONVERSIONS: Mapping[tuple[str, str, str], Callable[[JsonObject], JsonObject]] = {
    ("v1", "events.k8s.io/v1", "Event"): _event,
    ("events.k8s.io/v1", "v1", "Event"): _core_event,
    ("autoscaling/v2", "autoscaling/v1", "HorizontalPodAutoscaler"): _autoscaler_v1,
    ("autoscaling/v1", "autoscaling/v2", "HorizontalPodAutoscaler"): _autoscaler_v2,
}
"""The conversion function for each source version, target version and kind."""


def convert(tree: JsonObject, api_version: str) -> JsonObject:
    """Convert an object to an API version. An object in that version is returned unchanged."""
    source_version = tree.get("apiVersion", "")
    if source_version == api_version:
        return tree
    return CONVERSIONS[source_version, api_version, tree.get("kind", "")](tree)

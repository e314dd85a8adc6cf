"""Validates HorizontalPodAutoscalers (pkg/apis/autoscaling/validation)."""

from edgekube.api import names, quantity
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.resources import container_resource
from edgekube.lib.json_types import JsonObject

MAX_PERIOD_SECONDS = 1800
MAX_WINDOW_SECONDS = 3600
_SOURCES = {
    "ContainerResource": "containerResource",
    "External": "external",
    "Object": "object",
    "Pods": "pods",
    "Resource": "resource",
}
_TARGETS = {
    "ContainerResource": ("averageUtilization", "averageValue"),
    "External": ("averageValue", "value"),
    "Object": ("averageValue", "value"),
    "Pods": ("averageValue",),
    "Resource": ("averageUtilization", "averageValue"),
}
"""The fields that can hold the target of each type of metric."""


def autoscaler(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a HorizontalPodAutoscaler."""
    spec = tree.get("spec", {})
    min_replicas = spec.get("minReplicas")
    max_replicas = spec.get("maxReplicas", 0)
    errors.at_least(spec, "minReplicas", "spec")
    if min_replicas == 0 and all(
        entry.get("type") not in {"Object", "External"} for entry in spec.get("metrics", ())
    ):
        message = "must specify at least one Object or External metric to support scaling to zero replicas"
        errors.forbidden("spec.metrics", message)
    if max_replicas < 1:
        errors.invalid("spec.maxReplicas", max_replicas, "must be greater than 0")
    if min_replicas is not None and max_replicas < min_replicas:
        errors.invalid("spec.maxReplicas", max_replicas, "must be greater than or equal to `minReplicas`")
    target = spec.get("scaleTargetRef", {})
    _reference(target, "spec.scaleTargetRef", errors)
    version = target.get("apiVersion", "")
    if target.get("kind") != "ReplicationController" and not version.rpartition("/")[0]:
        errors.invalid("spec.scaleTargetRef.apiVersion", version, "apiVersion must specify API group")
    for number, metric in enumerate(spec.get("metrics", ())):
        _metric(metric, f"spec.metrics[{number}]", errors)
    for direction in ("scaleUp", "scaleDown"):
        rules = spec.get("behavior", {}).get(direction)
        if rules is not None:
            _rules(rules, f"spec.behavior.{direction}", errors)


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Check that the replica counts in the status of a HorizontalPodAutoscaler are not negative."""
    for field in ("currentReplicas", "desiredReplicas"):
        errors.at_least(tree.get("status", {}), field, "status")


def _reference(reference: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.present_and_well_formed(reference, path, kind=names.path_segment, name=names.path_segment)
    errors.well_formed(reference, path, apiVersion=names.group_version)


def _metric(metric: JsonObject, path: str, errors: FieldErrors) -> None:
    kind = metric.get("type", "")
    errors.one_of(metric, "type", path, supported=tuple(_SOURCES))
    for other, field in _SOURCES.items():
        if field in metric and other != kind:
            errors.forbidden(f"{path}.{field}", "must populate the given metric source only")
    if kind not in _SOURCES:
        return
    field = _SOURCES[kind]
    source = metric.get(field)
    item_path = f"{path}.{field}"
    if source is None:
        errors.required(item_path, "must populate information for the given metric source")
        return
    if kind in {"Resource", "ContainerResource"}:
        if not source.get("name"):
            errors.required(f"{item_path}.name", "must specify a resource name")
        if kind == "ContainerResource":
            errors.present_and_well_formed(source, item_path, container=names.label)
            container_resource(source.get("name") or "cpu", f"{item_path}.name", errors)
    else:
        errors.present_and_well_formed(
            source.get("metric", {}), f"{item_path}.metric", name=names.path_segment
        )
    if kind == "Object":
        _reference(source.get("describedObject", {}), f"{item_path}.describedObject", errors)
    _target(source.get("target", {}), f"{item_path}.target", errors)
    _one_target(kind, source.get("target", {}), item_path, errors)


def _one_target(kind: str, target: JsonObject, item_path: str, errors: FieldErrors) -> None:
    if "averageValue" in target and kind == "External" and "value" in target:
        errors.forbidden(
            f"{item_path}.target.value", "may not set both a target value for metric and a per-pod target"
        )
    elif "averageValue" in target and kind.endswith("Resource") and "averageUtilization" in target:
        errors.forbidden(
            f"{item_path}.target.averageValue", "may not set both a target raw value and a target utilization"
        )
    elif not target.keys() & _TARGETS[kind]:
        errors.required(f"{item_path}.target.{_TARGETS[kind][0]}", f"must set {' or '.join(_TARGETS[kind])}")


def _target(target: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.one_of(target, "type", path, supported=("Utilization", "Value", "AverageValue"))
    errors.at_least(target, "averageUtilization", path, least=1)
    for field in ("value", "averageValue"):
        if field in target and quantity.parse(target[field]) <= 0:
            errors.invalid(f"{path}.{field}", target[field], "must be positive")


def _rules(rules: JsonObject, path: str, errors: FieldErrors) -> None:
    window = rules.get("stabilizationWindowSeconds")
    if window is not None and not 0 <= window <= MAX_WINDOW_SECONDS:
        text = (
            "must be greater than or equal to zero"
            if window < 0
            else f"must be less than or equal to {MAX_WINDOW_SECONDS}"
        )
        errors.invalid(f"{path}.stabilizationWindowSeconds", window, text)
    if quantity.parse(rules.get("tolerance", "0")) < 0:
        errors.invalid(f"{path}.tolerance", rules["tolerance"], "must be greater than or equal to 0")
    errors.one_of(rules, "selectPolicy", path, supported=("Disabled", "Max", "Min"))
    if not rules.get("policies"):
        errors.required(f"{path}.policies", "must specify at least one Policy")
    for number, policy in enumerate(rules.get("policies", ())):
        item_path = f"{path}.policies[{number}]"
        period = policy.get("periodSeconds", 0)
        errors.one_of(policy, "type", item_path, supported=("Percent", "Pods"))
        if policy.get("value", 0) < 1:
            errors.invalid(f"{item_path}.value", policy.get("value", 0), "must be greater than zero")
        if not 1 <= period <= MAX_PERIOD_SECONDS:
            text = (
                "must be greater than zero"
                if period < 1
                else f"must be less than or equal to {MAX_PERIOD_SECONDS}"
            )
            errors.invalid(f"{item_path}.periodSeconds", period, text)

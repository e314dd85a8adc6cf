"""Validation of updates through a pod's `resize` subresource (KEP-1287)."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.qos import qos_class
from edgekube.api.validation.pods.pod_spec import pod_spec
from edgekube.lib.json_types import JsonObject

_MUTABLE = ("cpu", "memory")
_LISTS = ("containers", "initContainers")


def resize(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check a resize: CPU and memory of containers, and never another class of service."""
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if MIRROR_ANNOTATION in old.get("metadata", {}).get("annotations", {}):
        errors.forbidden("", "static pods cannot be resized")
        return
    if (was := qos_class(before)) != qos_class(spec):
        errors.invalid("spec", was, "Pod QOS Class may not change as a result of resizing")
    if spec.get("resources") != before.get("resources"):
        _amounts(spec.get("resources", {}), before.get("resources", {}), "spec.resources", errors=errors)
    for field in _LISTS:
        now = spec.get(field, ())
        had = before.get(field, ())
        if len(now) != len(had):
            errors.forbidden(f"spec.{field}", f"{field} may not be added or removed on resize")
            continue
        for index, (one, was_one) in enumerate(zip(now, had, strict=True)):
            here = f"spec.{field}[{index}]"
            if one.get("name") != was_one.get("name"):
                errors.forbidden(f"{here}.name", f"{field} may not be renamed or reordered on resize")
            elif one != was_one:
                _container(one, was_one, here, init=field != "containers", errors=errors)
    pod_spec(spec, "spec", errors)


def _container(one: JsonObject, had: JsonObject, path: str, *, init: bool, errors: FieldErrors) -> None:
    if one.get("resizePolicy") != had.get("resizePolicy"):
        errors.forbidden(f"{path}.resizePolicy", "only cpu and memory resources are mutable")
    restarts = any(
        policy.get("restartPolicy") == "RestartContainer" for policy in had.get("resizePolicy", ())
    )
    if init and restarts and had.get("restartPolicy") != "Always":
        errors.forbidden(
            path, "non-sidecar init containers with a resize policy of RestartContainer cannot be resized"
        )
    _amounts(one.get("resources", {}), had.get("resources", {}), f"{path}.resources", errors=errors)


def _amounts(now: JsonObject, before: JsonObject, path: str, *, errors: FieldErrors) -> None:
    if now.get("claims") != before.get("claims"):
        errors.forbidden("spec", "only cpu and memory resources are mutable")
    for part in ("limits", "requests"):
        amounts = now.get(part, {})
        had = before.get(part, {})
        if any(
            amounts.get(name) != had.get(name) for name in amounts.keys() | had.keys() if name not in _MUTABLE
        ):
            errors.forbidden("spec", "only cpu and memory resources are mutable")
        if any(name in had and name not in amounts for name in _MUTABLE):
            errors.forbidden(f"{path}.{part}", f"resource {part} cannot be removed")

"""Validates updates through the `resize` subresource of a Pod (KEP-1287)."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.helpers.qos import qos_class
from edgekube.api.validation.pods.pod_spec import pod_spec
from edgekube.lib.json_types import JsonObject

_MUTABLE = ("cpu", "memory")
_LISTS = ("containers", "initContainers")


def resize(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate a pod resize, which may change only CPU and memory and must keep the QoS class.

    Args:
        tree: The whole Pod after the write.
        old: The stored Pod.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if MIRROR_ANNOTATION in old.get("metadata", {}).get("annotations", {}):
        errors.forbidden("", "static pods cannot be resized")
        return
    if (old_qos_class := qos_class(before)) != qos_class(spec):
        errors.invalid("spec", old_qos_class, "Pod QOS Class may not change as a result of resizing")
    if spec.get("resources") != before.get("resources"):
        _amounts(spec.get("resources", {}), before.get("resources", {}), "spec.resources", errors=errors)
    for field in _LISTS:
        current = spec.get(field, ())
        previous = before.get(field, ())
        if len(current) != len(previous):
            errors.forbidden(f"spec.{field}", f"{field} may not be added or removed on resize")
            continue
        for index, (container, old_container) in enumerate(zip(current, previous, strict=True)):
            item_path = f"spec.{field}[{index}]"
            if container.get("name") != old_container.get("name"):
                errors.forbidden(f"{item_path}.name", f"{field} may not be renamed or reordered on resize")
            elif container != old_container:
                _container(container, old_container, item_path, init=field != "containers", errors=errors)
    pod_spec(spec, "spec", errors)


def _container(
    container: JsonObject, previous: JsonObject, path: str, *, init: bool, errors: FieldErrors
) -> None:
    if container.get("resizePolicy") != previous.get("resizePolicy"):
        errors.forbidden(f"{path}.resizePolicy", "only cpu and memory resources are mutable")
    restarts = any(
        policy.get("restartPolicy") == "RestartContainer" for policy in previous.get("resizePolicy", ())
    )
    if init and restarts and previous.get("restartPolicy") != "Always":
        errors.forbidden(
            path, "non-sidecar init containers with a resize policy of RestartContainer cannot be resized"
        )
    _amounts(
        container.get("resources", {}), previous.get("resources", {}), f"{path}.resources", errors=errors
    )


def _amounts(current: JsonObject, before: JsonObject, path: str, *, errors: FieldErrors) -> None:
    if current.get("claims") != before.get("claims"):
        errors.forbidden("spec", "only cpu and memory resources are mutable")
    for part in ("limits", "requests"):
        amounts = current.get(part, {})
        previous = before.get(part, {})
        if any(
            amounts.get(name) != previous.get(name)
            for name in amounts.keys() | previous.keys()
            if name not in _MUTABLE
        ):
            errors.forbidden("spec", "only cpu and memory resources are mutable")
        if any(name in previous and name not in amounts for name in _MUTABLE):
            errors.forbidden(f"{path}.{part}", f"resource {part} cannot be removed")

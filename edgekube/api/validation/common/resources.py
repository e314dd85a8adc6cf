"""Validation of containers' resource requests and limits."""

from edgekube.api import names, quantity
from edgekube.api.field_errors import NOT_NEGATIVE, FieldErrors
from edgekube.api.helpers.pod_resources import texts_of_pod
from edgekube.lib.json_types import JsonObject

_STANDARD = ("cpu", "memory", "ephemeral-storage")
_NATIVE = "kubernetes.io/"
_HUGE = "hugepages-"


def requirements(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check ResourceRequirements: amounts, names, and that no request is over its limit."""
    limits = tree.get("limits", {})
    requests = tree.get("requests", {})
    for part, amounts in (("limits", limits), ("requests", requests)):
        for name, amount in amounts.items():
            here = f"{path}.{part}[{name}]"
            container_resource(name, here, errors)
            if quantity.parse(amount) < 0:
                errors.invalid(here, amount, NOT_NEGATIVE)
            elif is_extended(name) and quantity.parse(amount) % 1:
                errors.invalid(here, amount, "must be an integer")
            elif name.startswith(_HUGE) and not _fills_pages(name, amount):
                errors.invalid(here, amount, f"{amount} is not positive integer multiple of {name}")
    for name, amount in requests.items():
        _fits(name, amount, limits.get(name), path=f"{path}.requests", errors=errors)


def pod_level(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a pod's own resources, which must hold those of its containers (KEP-2837)."""
    own = spec["resources"]
    requirements(own, path, errors)
    if "claims" in own:
        errors.forbidden(f"{path}.claims", "claims may not be set for Resources at pod-level")
    for part in ("limits", "requests"):
        for name in own.get(part, {}):
            if name not in {"cpu", "memory"} and not name.startswith("hugepages-"):
                errors.unsupported(f"{path}.{part}[{name}]", name, ("cpu", "hugepages-", "memory"))
    summed = texts_of_pod({name: spec.get(name) for name in ("containers", "initContainers")}, "requests")
    for name, amount in own.get("requests", {}).items():
        if name in summed and quantity.parse(summed[name]) > quantity.parse(amount):
            why = f"must be greater than or equal to aggregate container requests of {summed[name]}"
            errors.invalid(f"{path}.requests[{name}]", amount, why)
    limits = own.get("limits", {})
    for index, one in enumerate(spec.get("containers", ())):
        for name, amount in one.get("resources", {}).get("limits", {}).items():
            if name in limits and quantity.parse(amount) > quantity.parse(limits[name]):
                why = f"must be less than or equal to pod limits of {limits[name]}"
                errors.invalid(f"{path}.containers[{index}][{name}].limits", amount, why)


def is_extended(name: str) -> bool:
    """Whether a resource is a device or the like, which cannot be overcommitted."""
    return "/" in name and _NATIVE not in name


def _fills_pages(name: str, amount: str) -> bool:
    try:
        page = quantity.value(name.removeprefix(_HUGE))
    except quantity.InvalidQuantity:
        return False
    return page > 0 and not quantity.value(amount) % page


def container_resource(name: str, path: str, errors: FieldErrors) -> None:
    """Check the name of something that a container asks for."""
    errors.each(path, name, names.qualified(name))
    if "/" not in name and name not in _STANDARD and not name.startswith("hugepages-"):
        errors.invalid(path, name, "must be a standard resource type or fully qualified")
        errors.invalid(path, name, "must be a standard resource for containers")

    elif name.startswith("requests.") and is_extended(name):
        errors.invalid(path, name, "doesn't follow extended resource name standard")


def _fits(name: str, amount: str, limit: str | None, *, path: str, errors: FieldErrors) -> None:
    fixed = is_extended(name) or name.startswith("hugepages-")
    if limit is None:
        if fixed:
            errors.required(
                path.replace(".requests", ".limits"), "Limit must be set for non overcommitable resources"
            )
    elif fixed and quantity.parse(amount) != quantity.parse(limit):
        errors.invalid(path, amount, f"must be equal to {name} limit of {limit}")
    elif quantity.parse(amount) > quantity.parse(limit):
        errors.invalid(path, amount, f"must be less than or equal to {name} limit of {limit}")

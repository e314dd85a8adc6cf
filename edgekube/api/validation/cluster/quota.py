"""Validates ResourceQuotas and LimitRanges (pkg/apis/core/validation)."""

from collections.abc import Mapping

from edgekube.api import names, quantity
from edgekube.api.field_errors import IMMUTABLE, NOT_NEGATIVE, FieldErrors
from edgekube.api.validation.common import resources
from edgekube.lib.json_types import JsonObject

SCOPES = (
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
)
_IN_SCOPE = {
    "BestEffort": frozenset({"pods"}),
    "VolumeAttributesClass": frozenset({"persistentvolumeclaims", "requests.storage"}),
}
_COMPUTE = frozenset(
    {
        "pods",
        "cpu",
        "memory",
        "ephemeral-storage",
        "requests.cpu",
        "requests.memory",
        "limits.cpu",
        "limits.memory",
        "requests.ephemeral-storage",
        "limits.ephemeral-storage",
    }
)
_OPPOSITES = ({"BestEffort", "NotBestEffort"}, {"Terminating", "NotTerminating"})
STANDARD = _COMPUTE | {
    "services",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
    "storage",
    "requests.storage",
    "resourceclaims",
}
INTEGER_RESOURCES = STANDARD - {
    "cpu",
    "memory",
    "ephemeral-storage",
    "storage",
    "requests.storage",
    *(r for r in _COMPUTE if "." in r),
}
_STANDARD = "must be a standard resource for quota"
_BOOLEAN_SCOPES = frozenset(SCOPES) - {"PriorityClass", "VolumeAttributesClass"}
_ONLY_EXISTS = (
    "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, "
    "ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, "
    "ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity"
)


def resource_quota(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the hard limits and the scopes of a ResourceQuota."""
    spec = tree.get("spec", {})
    _amounts(spec.get("hard", {}), "spec.hard", errors)
    _scopes(spec, errors)


def resource_quota_status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Validate the resource names and quantities in the status of a ResourceQuota.

    Args:
        tree: The whole ResourceQuota after the write, not only its status.
        _old: The stored ResourceQuota. This rule does not use it.
    """
    for field in ("hard", "used"):
        _amounts(tree.get("status", {}).get(field, {}), f"status.{field}", errors)


def _amounts(amounts: Mapping[str, str], path: str, errors: FieldErrors) -> None:
    for name, amount in amounts.items():
        quota_resource(name, f"{path}[{name}]", errors)
        if name == "storage":
            errors.invalid(f"{path}[{name}]", name, f"{_STANDARD}, such as requests.storage")
        quantity_of(name, amount, f"{path}[{name}]", errors=errors)


def resource_quota_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the scopes of a ResourceQuota.

    Args:
        tree: The updated ResourceQuota.
        old: The stored ResourceQuota, before the update.
    """
    new = tree.get("spec", {}).get("scopes", [])
    before = old.get("spec", {}).get("scopes", [])
    if set(new) != set(before):
        errors.invalid("spec.scopes", new, IMMUTABLE)


def quota_resource(name: str, path: str, errors: FieldErrors) -> None:
    """Check that a name is a resource that a quota can limit.

    Args:
        name: The resource name, such as "requests.cpu".
        path: The field path of the quota entry in error messages. It already includes the resource name.
    """
    errors.each(path, name, names.qualified(name))
    if (
        "/" not in name
        and name not in STANDARD
        and not name.startswith(("requests.hugepages-", "hugepages-"))
    ):
        errors.invalid(path, name, _STANDARD)


def quantity_of(name: str, amount: str, path: str, *, errors: FieldErrors) -> None:
    """Check that the quantity of a resource is not negative, and is whole if the resource is counted."""
    value = quantity.parse(amount)
    if value < 0:
        errors.invalid(path, amount, NOT_NEGATIVE)
    is_counted = name in INTEGER_RESOURCES or (
        resources.is_extended(name) and not name.startswith("requests.")
    )
    if is_counted and value != value.to_integral_value():
        errors.invalid(path, amount, "must be an integer")


def _scopes(spec: JsonObject, errors: FieldErrors) -> None:
    scopes = spec.get("scopes", [])
    hard = spec.get("hard", {})
    for number, scope in enumerate(scopes):
        if scope not in SCOPES:
            errors.invalid("spec.scopes", scopes, "unsupported scope")
        _scope_resources(scope, hard, f"spec.scopes[{number}]", errors)
    if any(pair <= set(scopes) for pair in _OPPOSITES):
        errors.invalid("spec.scopes", scopes, "conflicting scopes")
    _scope_selector(spec.get("scopeSelector", {}).get("matchExpressions", []), hard, errors)


def _scope_selector(expressions: list[JsonObject], hard: JsonObject, errors: FieldErrors) -> None:
    if any(pair <= {each.get("scopeName") for each in expressions} for pair in _OPPOSITES):
        errors.invalid("spec.scopeSelector.matchExpressions", expressions, "conflicting scopes")
    for number, expression in enumerate(expressions):
        path = f"spec.scopeSelector.matchExpressions[{number}]"
        operator = expression.get("operator")
        values = expression.get("values", [])
        if expression.get("scopeName") not in SCOPES:
            errors.invalid(f"{path}.scopeName", expression.get("scopeName"), "unsupported scope")
        _scope_resources(expression.get("scopeName", ""), hard, f"{path}.scopeName", errors)
        if expression.get("scopeName") in _BOOLEAN_SCOPES and operator != "Exists":
            errors.invalid(f"{path}.operator", operator, _ONLY_EXISTS)
        elif operator in {"In", "NotIn"} and not values:
            errors.required(
                f"{path}.values",
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            )
        elif operator in {"Exists", "DoesNotExist"} and values:
            errors.invalid(
                f"{path}.values",
                values,
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            )
        elif operator not in {"In", "NotIn", "Exists", "DoesNotExist"}:
            errors.invalid(f"{path}.operator", operator, "not a valid selector operator")


def _scope_resources(scope: str, hard: Mapping[str, str], path: str, errors: FieldErrors) -> None:
    """Check that a ResourceQuota scope applies to every standard resource in `spec.hard`.

    Other resources, such as `count/...` and devices, are not checked because their scopes are unknown.
    """
    if hard.keys() & STANDARD - _IN_SCOPE.get(scope, _COMPUTE):
        errors.invalid(path, scope, "unsupported scope applied to resource")


def limit_range(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a LimitRange."""
    seen: set[str] = set()
    for number, item in enumerate(tree.get("spec", {}).get("limits", ())):
        path = f"spec.limits[{number}]"
        kind = item.get("type", "")
        if not kind:
            errors.required(f"{path}.type")
        elif "/" not in kind and kind not in {"Container", "Pod", "PersistentVolumeClaim"}:
            errors.invalid(f"{path}.type", kind, "must be a standard limit type or fully qualified")
        errors.not_repeated(f"{path}.type", kind, seen=seen)
        if kind == "Pod":
            for field in ("default", "defaultRequest"):
                if item.get(field):
                    errors.forbidden(f"{path}.{field}", "may not be specified when `type` is 'Pod'")
        if kind == "PersistentVolumeClaim" and not any("storage" in item.get(f, {}) for f in ("min", "max")):
            errors.required(
                path, "either minimum or maximum storage value is required, but neither was provided"
            )
        errors.well_formed(item, path, type=names.qualified)
        _item_resources(item, path, errors)
        _bounds(item, path, errors)


def _item_resources(item: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the resource names of a LimitRange item.

    For resources that cannot be overcommitted, the default request must also equal the default limit.
    """
    for field in (*_FIELD_NAMES_IN_ERRORS, "maxLimitRequestRatio"):
        for name in item.get(field, ()):
            rule = (
                resources.container_resource if item.get("type") in {"Container", "Pod"} else quota_resource
            )
            rule(name, f"{path}.{field}[{name}]", errors)
    for name, request in item.get("defaultRequest", {}).items():
        limit = item.get("default", {}).get(name, request)
        is_fixed = resources.is_extended(name) or name.startswith("hugepages-")
        if is_fixed and quantity.parse(limit) != quantity.parse(request):
            message = f"default value {limit} must equal to defaultRequest value {request} in {name}"
            errors.invalid(f"{path}.defaultRequest[{name}]", request, message)


_PAIRS = (
    ("min", "max"),
    ("min", "defaultRequest"),
    ("defaultRequest", "max"),
    ("min", "default"),
    ("default", "max"),
    ("defaultRequest", "default"),
)
_SHOW_THE_LARGER = frozenset({("min", "defaultRequest"), ("default", "max")})
_FIELD_NAMES_IN_ERRORS = {
    "min": "min",
    "max": "max",
    "default": "default",
    "defaultRequest": "default request",
}


def _bounds(item: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check that the minimum, maximum, defaults and ratio of a LimitRange item are consistent."""
    kinds: dict[str, Mapping[str, str]] = {
        f: item.get(f, {}) for f in (*_FIELD_NAMES_IN_ERRORS, "maxLimitRequestRatio")
    }
    for name in sorted({name for amounts in kinds.values() for name in amounts}):
        for low, high in _PAIRS:
            small = kinds[low].get(name)
            large = kinds[high].get(name)
            if small is not None and large is not None and quantity.parse(small) > quantity.parse(large):
                display_name = (
                    "default limit"
                    if (low, high) == ("defaultRequest", "default")
                    else _FIELD_NAMES_IN_ERRORS[high]
                )
                text = (
                    f"{_FIELD_NAMES_IN_ERRORS[low]} value {small} is greater than {display_name} "
                    f"value {large}"
                )
                field = high if low == "min" and high != "max" else low
                shown = large if (low, high) in _SHOW_THE_LARGER else small
                errors.invalid(f"{path}.{field}[{name}]", shown, text)
        ratio = kinds["maxLimitRequestRatio"].get(name)
        if ratio is not None and quantity.parse(ratio) < 1:
            errors.invalid(f"{path}.maxLimitRequestRatio[{name}]", ratio, f"ratio {ratio} is less than 1")
        minimum, maximum = (quantity.parse(kinds[field].get(name, "0")) for field in ("min", "max"))
        if ratio is not None and minimum and maximum and quantity.parse(ratio) > maximum / minimum:
            text = f"ratio {ratio} is greater than max/min = {maximum / minimum:.6f}"
            errors.invalid(f"{path}.maxLimitRequestRatio[{name}]", ratio, text)

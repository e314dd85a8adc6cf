"""Validates Deployments."""

from edgekube.api import names
from edgekube.api.field_errors import NOT_NEGATIVE, FieldErrors
from edgekube.api.intstr import parse_percent
from edgekube.api.validation.workloads import workload
from edgekube.lib.json_types import JsonObject

_NUMBERS = ("replicas", "minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds")


def deployment(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a Deployment."""
    spec = tree.get("spec", {})
    for name in _NUMBERS:
        errors.at_least(spec, name, "spec")
    deadline = spec.get("progressDeadlineSeconds")
    if deadline is not None and deadline <= spec.get("minReadySeconds", 0):
        errors.invalid("spec.progressDeadlineSeconds", deadline, "must be greater than minReadySeconds")
    workload.workload(tree, "Deployment", errors)
    _strategy(spec.get("strategy", {}), errors)


def int_or_percent(value: int | str, path: str, errors: FieldErrors) -> None:
    """Check that a value is a non-negative integer or a percentage such as "25%".

    Args:
        path: The field path of the value, for error messages.
    """
    if isinstance(value, str):
        errors.each(path, value, names.percent(value))
    elif value < 0:
        errors.invalid(path, value, NOT_NEGATIVE)


def share_of_pods(value: int | str, path: str, errors: FieldErrors) -> None:
    """Check that a value is a non-negative integer or a percentage of at most 100%.

    Args:
        path: The field path of the value, for error messages.
    """
    int_or_percent(value, path, errors)
    if isinstance(value, str) and (parse_percent(value) or 0) > 100:
        errors.invalid(path, value, "must not be greater than 100%")


def is_zero(value: int | str) -> bool:
    """Return whether a number or a percentage is zero."""
    return not str(value).removesuffix("%").strip("0")


def _strategy(strategy: JsonObject, errors: FieldErrors) -> None:
    path = "spec.strategy"
    rolling = strategy.get("rollingUpdate")
    errors.one_of(strategy, "type", path, supported=("Recreate", "RollingUpdate"))
    if strategy.get("type") == "Recreate" and rolling is not None:
        errors.forbidden(f"{path}.rollingUpdate", "may not be specified when strategy `type` is 'Recreate'")
    if strategy.get("type") == "RollingUpdate":
        _rolling_update(rolling or {}, f"{path}.rollingUpdate", errors)


def _rolling_update(rolling: JsonObject, path: str, errors: FieldErrors) -> None:
    unavailable = rolling.get("maxUnavailable", 0)
    surge = rolling.get("maxSurge", 0)
    share_of_pods(unavailable, f"{path}.maxUnavailable", errors)
    int_or_percent(surge, f"{path}.maxSurge", errors)
    if is_zero(unavailable) and is_zero(surge):
        errors.invalid(f"{path}.maxUnavailable", unavailable, "may not be 0 when `maxSurge` is 0")

"""Validates the pod failure policies (KEP-3329) and success policies (KEP-3998) of Jobs."""

import re
from typing import Any

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.lib.json_types import JsonObject

MAX_FAILURE_RULES = 20
MAX_SUCCESS_RULES = 20
MAX_EXIT_CODES = 255
MAX_PATTERNS = 20
INDEXES_LENGTH = 64 * 1024
_ACTIONS = ("Count", "FailIndex", "FailJob", "Ignore")
_STATES = ("False", "True", "Unknown")
_INTERVAL = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", re.ASCII)


def failure_policy(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the podFailurePolicy of a JobSpec.

    Args:
        path: The field path of the JobSpec, not of the policy, for error messages.
    """
    if "podFailurePolicy" not in spec:
        return
    field_path = f"{path}.podFailurePolicy.rules"
    rules = spec["podFailurePolicy"].get("rules", ())
    errors.at_most_items(field_path, rules, limit=MAX_FAILURE_RULES)
    inner = spec.get("template", {}).get("spec", {})
    containers = {
        container.get("name")
        for field in ("containers", "initContainers")
        for container in inner.get(field, ())
    }
    for index, rule in enumerate(rules):
        _rule(rule, f"{field_path}[{index}]", errors, containers=containers)
        if rule.get("action") == "FailIndex" and spec.get("backoffLimitPerIndex") is None:
            errors.invalid(
                f"{field_path}[{index}].action", "FailIndex", "requires the backoffLimitPerIndex to be set"
            )


def success_policy(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the successPolicy of a JobSpec.

    Args:
        path: The field path of the JobSpec, not of the policy, for error messages.
    """
    if "successPolicy" not in spec:
        return
    if spec.get("completionMode") != "Indexed":
        errors.invalid(f"{path}.successPolicy", spec["successPolicy"], "requires indexed completion mode")
        return
    field_path = f"{path}.successPolicy.rules"
    rules = spec["successPolicy"].get("rules", ())
    if not rules:
        errors.required(
            field_path, "at least one rules must be specified when the successPolicy is specified"
        )
    errors.at_most_items(field_path, rules, limit=MAX_SUCCESS_RULES)
    for index, rule in enumerate(rules):
        _success_rule(rule, spec.get("completions") or 0, f"{field_path}[{index}]", errors=errors)


def _rule(rule: JsonObject, path: str, errors: FieldErrors, *, containers: set[Any]) -> None:
    errors.one_of(rule, "action", path, supported=_ACTIONS)
    codes = rule.get("onExitCodes")
    patterns = rule.get("onPodConditions", ())
    if codes is not None:
        _exit_codes(codes, f"{path}.onExitCodes", errors, containers=containers)
    errors.at_most_items(f"{path}.onPodConditions", patterns, limit=MAX_PATTERNS)
    for index, pattern in enumerate(patterns):
        field_path = f"{path}.onPodConditions[{index}]"
        errors.each(f"{field_path}.type", pattern.get("type", ""), names.qualified(pattern.get("type", "")))
        errors.one_of(pattern, "status", field_path, supported=_STATES)
    if codes is not None and patterns:
        errors.invalid(path, rule, "specifying both OnExitCodes and OnPodConditions is not supported")
    if codes is None and not patterns:
        errors.invalid(path, rule, "specifying one of OnExitCodes and OnPodConditions is required")


def _exit_codes(codes: JsonObject, path: str, errors: FieldErrors, *, containers: set[Any]) -> None:
    errors.one_of(codes, "operator", path, supported=("In", "NotIn"))
    name = codes.get("containerName")
    if name is not None and name not in containers:
        errors.invalid(
            f"{path}.containerName",
            name,
            "must be one of the container or initContainer names in the pod template",
        )
    values = codes.get("values", ())
    if not values:
        errors.invalid(f"{path}.values", list(values), "at least one value is required")
    elif len(values) > MAX_EXIT_CODES:
        errors.too_many(f"{path}.values", len(values), MAX_EXIT_CODES)
    duplicates = repeated(values)
    for index, value in enumerate(values):
        field_path = f"{path}.values[{index}]"
        if codes.get("operator") == "In" and value == 0:
            errors.invalid(field_path, value, "must not be 0 for the In operator")
        if index in duplicates:
            errors.duplicate(field_path, value)
        elif index and value < values[index - 1]:
            errors.invalid(f"{path}.values", values, "must be ordered")


def _success_rule(rule: JsonObject, completions: int, path: str, *, errors: FieldErrors) -> None:
    count = rule.get("succeededCount")
    text = rule.get("succeededIndexes")
    if count is None and text is None:
        errors.required(path, "at least one of succeededCount or succeededIndexes must be specified")
    total = completions
    if text is not None:
        if len(text) > INDEXES_LENGTH:
            errors.too_long(f"{path}.succeededIndexes", INDEXES_LENGTH)
        found = count_indexes(text, completions)
        if isinstance(found, str):
            errors.invalid(f"{path}.succeededIndexes", text, f"error parsing succeededIndexes: {found}")
            return
        total = found
    if count is None:
        return
    if count < 0:
        errors.at_least(rule, "succeededCount", path)
    elif count > completions:
        errors.invalid(
            f"{path}.succeededCount",
            count,
            f"must be less than or equal to {completions} (the number of specified completions)",
        )
    elif count > total:
        errors.invalid(
            f"{path}.succeededCount",
            count,
            (
                f"must be less than or equal to {total} (the number of indexes in the specified "
                "succeededIndexes field)"
            ),
        )


def count_indexes(text: str, completions: int) -> int | str:
    """Count the indexes in a list of intervals such as `0,2-4`.

    Returns:
        The number of indexes, or an error message if the list is malformed, is not in increasing order, or
        contains an index that is not below `completions`.
    """
    total = 0
    last = -1
    for part in text.split(",") if text else ():
        match = _INTERVAL.fullmatch(part)
        if match is None:
            return f'cannot convert string to integer for index: "{part}"'
        first = int(match[1])
        end = int(match[2] or match[1])
        if first <= last:
            return f"non-increasing order, previous: {last}, current: {first}"
        if end >= completions:
            return f'too large index: "{end}"'
        if match[2] and end <= first:
            return f"non-increasing order, previous: {first}, current: {end}"
        total = total + end - first + 1
        last = end
    return total

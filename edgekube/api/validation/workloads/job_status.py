"""
Validation of Jobs' status (KEP-4368: other controllers may write it).

Unlike in Kubernetes a Job may end before it began: a server's clock can be set back while it runs.
"""

from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.api.validation.workloads import workload
from edgekube.api.validation.workloads.job_policies import count_indexes
from edgekube.lib.json_types import JsonObject

_FINAL = ("Complete", "Failed", "FailureTarget", "SuccessCriteriaMet")
_ANY_INDEX = 2**31
"""A Job that was made smaller may have done indexes that it no longer has."""


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check a write to a Job's status."""
    spec = tree["spec"]
    now = tree.get("status", {})
    before = old.get("status", {})
    workload.counts(tree, old, errors)
    is_indexed = spec.get("completionMode") == "Indexed"
    for name in ("failed",) if is_indexed else ("failed", "succeeded"):
        if now.get(name, 0) < before.get(name, 0):
            errors.invalid(f"status.{name}", now.get(name, 0), f"cannot decrease the {name} counter")
    if "ready" in now and now["ready"] > now.get("active", 0):
        errors.invalid("status.ready", now["ready"], "cannot set more ready pods than active")
    if "startTime" in before and "startTime" not in now and not spec.get("suspend"):
        errors.required("status.startTime", "startTime cannot be removed for unsuspended job")
    for name, is_allowed, why in (
        (
            "completedIndexes",
            is_indexed,
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        ),
        (
            "failedIndexes",
            "backoffLimitPerIndex" in spec,
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        ),
    ):
        if (text := now.get(name)) and not is_allowed:
            errors.invalid(f"status.{name}", text, why)
        elif text and isinstance(wrong := count_indexes(text, _ANY_INDEX), str):
            errors.invalid(f"status.{name}", text, f"error parsing {name}: {wrong}")
    for name, uids in now.get("uncountedTerminatedPods", {}).items():
        for index in sorted(repeated(uids)):
            errors.duplicate(f"status.uncountedTerminatedPods.{name}[{index}]", uids[index])
    _end(now, before, errors)


def _end(now: JsonObject, before: JsonObject, errors: FieldErrors) -> None:
    true = _true(now)
    was_true = _true(before)
    for kind in _FINAL:
        if kind in was_true - true:
            errors.invalid("status.conditions", kind, f"cannot disable the terminal {kind}=True condition")
    if {"Complete", "Failed"} <= true:
        errors.invalid("status.conditions", "Complete", "cannot set Complete=True and Failed=true conditions")
    for name in ("active", "terminating") if true & {"Complete", "Failed"} else ():
        if now.get(name):
            errors.invalid(f"status.{name}", now[name], f"{name}>0 is invalid for finished job")
    if "completionTime" in before:
        errors.unchanged(now, before, "completionTime", "status")
    elif "completionTime" in now and "Complete" not in true:
        why = "cannot set completionTime when there is no Complete=True condition"
        errors.invalid("status.completionTime", now["completionTime"], why)


def _true(status: JsonObject) -> set[str]:
    return {each["type"] for each in status.get("conditions", ()) if each["status"] == "True"}

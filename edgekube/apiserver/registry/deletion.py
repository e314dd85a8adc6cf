"""Decides how to delete an object, based on its grace period, finalizers and propagation policy.

An object is either removed immediately or marked with a deletionTimestamp. A marked object is removed when
its grace period is over and its last finalizer is gone. For a pod, the kubelet ends the grace period by
deleting it with a period of 0.

The functions in this module do no I/O. They correspond to rest.BeforeDelete in Kubernetes.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from edgekube.api.errors import BadRequest, Cause, Invalid
from edgekube.api.helpers.conditions import conditions_with
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.patch.tree import set_or_remove
from edgekube.api.resource import AnyResource
from edgekube.lib.clock import format_time, parse_datetime
from edgekube.lib.json_types import JsonObject

ORPHAN = "orphan"
FOREGROUND = "foregroundDeletion"
CRD_FINALIZER = "customresourcecleanup.apiextensions.k8s.io"
POLICIES = ("Background", "Foreground", "Orphan")
DEFAULT_GRACE_SECONDS = 30
MAX_GRACE_SECONDS = 10 * 365 * 86400
"""The longest grace period. Longer ones are shortened, because their end may not be a valid date."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteOptions:
    """The meta/v1 DeleteOptions from the body or the query of a request."""

    grace: int | None = None
    propagation: str = ""
    uid: str = ""
    resource_version: str = ""
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class DeletionDecision:
    """The decision whether a delete request removes an object or only marks it for deletion.

    If `remove` is true, the object is removed now. Otherwise `marked` is the marked object to store, or None
    if the stored object needs no change.
    """

    remove: bool
    marked: JsonObject | None = None


def options_from(tree: Mapping[str, Any], query: Mapping[str, str]) -> DeleteOptions:
    """Parse DeleteOptions from a request. The body takes precedence over the query.

    Raises:
        BadRequest: The grace period is not a number.
        Invalid: The propagation policy is unknown, or is combined with orphanDependents.
    """
    grace = tree.get("gracePeriodSeconds", query.get("gracePeriodSeconds"))
    try:
        seconds = None if grace is None else _clamp_grace(int(grace))
    except ValueError as error:
        raise BadRequest(f"gracePeriodSeconds: {grace!r} is not a number") from error
    propagation = tree.get("propagationPolicy") or query.get("propagationPolicy", "")
    if propagation and propagation not in POLICIES:
        supported = (
            f'Unsupported value: "{propagation}": supported values: "Background", "Foreground", "Orphan"'
        )
        raise _invalid("FieldValueNotSupported", supported)
    orphan = tree.get("orphanDependents", query.get("orphanDependents"))
    if orphan is not None and propagation:
        both = f'Invalid value: "{propagation}": orphanDependents and deletionPropagation cannot be both set'
        raise _invalid("FieldValueInvalid", both)
    if orphan is not None:
        propagation = "Orphan" if str(orphan).lower() == "true" else "Background"
    preconditions = tree.get("preconditions") or query
    return DeleteOptions(
        grace=seconds,
        propagation=propagation,
        uid=preconditions.get("uid", ""),
        resource_version=preconditions.get("resourceVersion", ""),
        dry_run=bool(tree.get("dryRun") or query.get("dryRun")),
    )


def _clamp_grace(grace: int) -> int:
    """Limit a deletion grace period to `MAX_GRACE_SECONDS`.

    A negative period becomes one second, because only a period of 0 may delete an object immediately.
    """
    return min(grace, MAX_GRACE_SECONDS) if grace >= 0 else 1


def _invalid(reason: str, message: str) -> Invalid:
    return Invalid(
        f'DeleteOptions.meta.k8s.io "" is invalid: propagationPolicy: {message}',
        group="meta.k8s.io",
        kind="DeleteOptions",
        causes=[Cause(reason, message, "propagationPolicy")],
    )


def plan(resource: AnyResource, obj: JsonObject, options: DeleteOptions, now: datetime) -> DeletionDecision:
    """Decide whether a delete request removes an object or only marks it for deletion.

    Args:
        obj: The stored object, which is not modified.
        now: The current time, from which the deletionTimestamp is calculated.
    """
    grace = GRACE_PERIODS.get(resource.group_resource, _no_grace)(obj, options)
    finalizers = _finalizers(obj["metadata"].get("finalizers") or [], options.propagation)
    cleanup = CLEANUP_FINALIZERS.get(resource.group_resource)
    if cleanup and cleanup not in finalizers and "deletionTimestamp" not in obj["metadata"]:
        finalizers = [*finalizers, cleanup]
    has_finalizers = bool(finalizers or OTHER_FINALIZERS.get(resource.group_resource, _no_finalizers)(obj))
    if not grace and not has_finalizers:
        return DeletionDecision(remove=True)
    marked = copy.deepcopy(obj)
    set_or_remove(marked["metadata"], "finalizers", finalizers)
    if cleanup:
        _mark_definition(marked, now)
    else:
        _mark(marked, grace, now, explicit=options.grace is not None)
    for hook in ON_TERMINATION.get(resource.group_resource, ()):
        hook(marked)
    return DeletionDecision(remove=False, marked=None if marked == obj else marked)


def is_finished(resource: AnyResource, obj: JsonObject) -> bool:
    """Return True if an object is marked for deletion and has no grace period or finalizers left."""
    fields = obj["metadata"]
    return (
        "deletionTimestamp" in fields
        and not fields.get("deletionGracePeriodSeconds")
        and not fields.get("finalizers")
        and not OTHER_FINALIZERS.get(resource.group_resource, _no_finalizers)(obj)
    )


def _mark(obj: JsonObject, grace: int, now: datetime, *, explicit: bool) -> None:
    """Set an object's deletionTimestamp and deletionGracePeriodSeconds.

    If the object is already marked for deletion, its grace period can only be shortened, and only if the
    request specified a period (`explicit`).
    """
    fields = obj["metadata"]
    if "deletionTimestamp" in fields:
        before = fields.get("deletionGracePeriodSeconds", 0)
        if not explicit or grace >= before:
            return
        started = parse_datetime(fields["deletionTimestamp"]) - timedelta(seconds=before)
        fields["deletionTimestamp"] = format_time(max(started + timedelta(seconds=grace), now))
    else:
        fields["deletionTimestamp"] = format_time(now + timedelta(seconds=grace))
        if fields.get("generation"):
            fields["generation"] += 1
    fields["deletionGracePeriodSeconds"] = grace


def _mark_definition(definition: JsonObject, now: datetime) -> None:
    """Mark a CustomResourceDefinition for deletion. Unlike other objects, it keeps its generation."""
    if "deletionTimestamp" in definition["metadata"]:
        return
    definition["metadata"]["deletionTimestamp"] = format_time(now)
    pending = {
        "type": "Terminating",
        "status": "True",
        "reason": "InstanceDeletionPending",
        "message": "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
    }
    status = definition.setdefault("status", {})
    status["conditions"] = conditions_with(status, pending, now=format_time(now))


def _finalizers(present: list[str], propagation: str) -> list[str]:
    if not propagation:
        return present
    others = [name for name in present if name not in {ORPHAN, FOREGROUND}]
    finalizer = {"Orphan": ORPHAN, "Foreground": FOREGROUND}.get(propagation)
    return [*others, finalizer] if finalizer else others


def _pod_grace(pod: JsonObject, options: DeleteOptions) -> int:
    """Return the grace period of a pod in seconds (CheckGracefulDelete in the pod strategy).

    A pod that is unscheduled or has terminated gets no grace period.
    """
    spec = pod["spec"]
    fields = pod["metadata"]
    if not spec.get("nodeName") or (pod.get("status") or {}).get("phase") in TERMINAL_PHASES:
        return 0
    spec_grace = spec.get("terminationGracePeriodSeconds", DEFAULT_GRACE_SECONDS)
    requested = _clamp_grace(int(spec_grace)) if options.grace is None else options.grace
    if "deletionTimestamp" in fields:
        before = int(fields.get("deletionGracePeriodSeconds", 0))
        return before if options.grace is None else min(before, requested)
    return requested


def _no_grace(_obj: JsonObject, _options: DeleteOptions) -> int:
    return 0


def _no_finalizers(_obj: JsonObject) -> object:
    return None


def _set_terminating(namespace: JsonObject) -> None:
    namespace.setdefault("status", {})["phase"] = "Terminating"


GRACE_PERIODS = {"pods": _pod_grace}
OTHER_FINALIZERS = {"namespaces": lambda namespace: (namespace.get("spec") or {}).get("finalizers")}
"""Functions that return the finalizers outside of metadata, such as `spec.finalizers` of a Namespace."""
CLEANUP_FINALIZERS = {"customresourcedefinitions.apiextensions.k8s.io": CRD_FINALIZER}
"""Finalizers that the first delete request adds. If they were added earlier, an update could drop them."""
ON_TERMINATION = {"namespaces": (_set_terminating,)}

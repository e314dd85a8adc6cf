"""
Deletion as a pure decision: grace periods, finalizers and propagation (rest.BeforeDelete in Kubernetes).

An object goes at once, or is marked with deletionTimestamp and goes when its grace period is
over (pods: their kubelet says so with a grace of 0) and its last finalizer is removed.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from edgekube.api.errors import BadRequest, Cause, Invalid
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.resource import AnyResource
from edgekube.lib.clock import format_time, parse_datetime
from edgekube.lib.json_types import JsonObject

ORPHAN = "orphan"
FOREGROUND = "foregroundDeletion"
CRD_FINALIZER = "customresourcecleanup.apiextensions.k8s.io"
POLICIES = ("Background", "Foreground", "Orphan")
DEFAULT_GRACE = 30
MAX_GRACE = 10 * 365 * 86400
"""Seconds; longer periods are cut to it, since their end may be no date."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteOptions:
    """meta/v1 DeleteOptions, from body or query."""

    grace: int | None = None
    propagation: str = ""
    uid: str = ""
    resource_version: str = ""
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class DeletionDecision:
    """Whether to `remove` the object now, or to store it as `marked` (None: nothing changes)."""

    remove: bool
    marked: JsonObject | None = None


def options_from(tree: Mapping[str, Any], query: Mapping[str, str]) -> DeleteOptions:
    """Parse DeleteOptions; the body takes precedence over the query. Raises BadRequest or Invalid."""
    grace = tree.get("gracePeriodSeconds", query.get("gracePeriodSeconds"))
    try:
        seconds = None if grace is None else _seconds(int(grace))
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


def _seconds(grace: int) -> int:
    """Less than no time is one second: only 0 means at once."""
    return min(grace, MAX_GRACE) if grace >= 0 else 1


def _invalid(reason: str, message: str) -> Invalid:
    return Invalid(
        f'DeleteOptions.meta.k8s.io "" is invalid: propagationPolicy: {message}',
        group="meta.k8s.io",
        kind="DeleteOptions",
        causes=[Cause(reason, message, "propagationPolicy")],
    )


def plan(row: AnyResource, obj: JsonObject, options: DeleteOptions, now: datetime) -> DeletionDecision:
    """Decide what deleting `obj` means now."""
    grace = GRACE_PERIODS.get(row.group_resource, _no_grace)(obj, options)
    finalizers = _finalizers(obj["metadata"].get("finalizers") or [], options.propagation)
    cleanup = CLEANUP_FINALIZERS.get(row.group_resource)
    if cleanup and cleanup not in finalizers and "deletionTimestamp" not in obj["metadata"]:
        finalizers = [*finalizers, cleanup]
    held = bool(finalizers or OTHER_FINALIZERS.get(row.group_resource, _nothing)(obj))
    if not grace and not held:
        return DeletionDecision(remove=True)
    marked = copy.deepcopy(obj)
    _set(marked["metadata"], "finalizers", finalizers)
    _mark(marked, grace, now, given=options.grace is not None)
    for hook in ON_TERMINATION.get(row.group_resource, ()):
        hook(marked)
    return DeletionDecision(remove=False, marked=None if marked == obj else marked)


def finished(row: AnyResource, obj: JsonObject) -> bool:
    """Whether an update leaves nothing that keeps a deleted object."""
    fields = obj["metadata"]
    return (
        "deletionTimestamp" in fields
        and not fields.get("deletionGracePeriodSeconds")
        and not fields.get("finalizers")
        and not OTHER_FINALIZERS.get(row.group_resource, _nothing)(obj)
    )


def _mark(obj: JsonObject, grace: int, now: datetime, *, given: bool) -> None:
    fields = obj["metadata"]
    if "deletionTimestamp" in fields:
        before = fields.get("deletionGracePeriodSeconds", 0)
        if not given or grace >= before:
            return
        started = parse_datetime(fields["deletionTimestamp"]) - timedelta(seconds=before)
        fields["deletionTimestamp"] = format_time(max(started + timedelta(seconds=grace), now))
    else:
        fields["deletionTimestamp"] = format_time(now + timedelta(seconds=grace))
        if fields.get("generation"):
            fields["generation"] += 1
    fields["deletionGracePeriodSeconds"] = grace


def _finalizers(present: list[str], propagation: str) -> list[str]:
    if not propagation:
        return present
    others = [name for name in present if name not in {ORPHAN, FOREGROUND}]
    wanted = {"Orphan": ORPHAN, "Foreground": FOREGROUND}.get(propagation)
    return [*others, wanted] if wanted else others


def _set(fields: JsonObject, name: str, value: object) -> None:
    if value:
        fields[name] = value
    else:
        fields.pop(name, None)


def _pod_grace(pod: JsonObject, options: DeleteOptions) -> int:
    """A pod that no kubelet runs needs no grace (pod strategy CheckGracefulDelete)."""
    spec = pod["spec"]
    fields = pod["metadata"]
    if not spec.get("nodeName") or (pod.get("status") or {}).get("phase") in TERMINAL_PHASES:
        return 0
    own = spec.get("terminationGracePeriodSeconds", DEFAULT_GRACE)
    asked = _seconds(int(own)) if options.grace is None else options.grace
    if "deletionTimestamp" in fields:
        before = int(fields.get("deletionGracePeriodSeconds", 0))
        return before if options.grace is None else min(before, asked)
    return asked


def _no_grace(_obj: JsonObject, _options: DeleteOptions) -> int:
    return 0


def _nothing(_obj: JsonObject) -> object:
    return None


def _terminating(namespace: JsonObject) -> None:
    namespace.setdefault("status", {})["phase"] = "Terminating"


GRACE_PERIODS = {"pods": _pod_grace}
OTHER_FINALIZERS = {"namespaces": lambda namespace: (namespace.get("spec") or {}).get("finalizers")}
"""What else keeps an object: a Namespace's own finalizers."""
CLEANUP_FINALIZERS = {"customresourcedefinitions.apiextensions.k8s.io": CRD_FINALIZER}
"""Set by the first deletion: an update before it would drop them."""
ON_TERMINATION = {"namespaces": (_terminating,)}

"""Validation of Events."""

from typing import Any

from edgekube.api import names
from edgekube.api.field_errors import IMMUTABLE, FieldErrors

LONGEST = 128
LONGEST_NOTE = 1024
"""Characters of short fields, and of the note."""
OLD = {
    "deprecatedFirstTimestamp": "firstTimestamp",
    "deprecatedLastTimestamp": "lastTimestamp",
    "deprecatedCount": "count",
    "deprecatedSource": "source",
}
"""What events.k8s.io has only for those that came as core events."""


_FOR_THE_CLUSTER = ("default", "kube-system")
_FROZEN = (
    "involvedObject",
    "reason",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
)
_CALLED = {"reportingComponent": "reportingController"}


def event(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Check an Event: it lives where its object lives, or in `default`; one with an eventTime may live elsewhere."""
    namespace = tree.get("metadata", {}).get("namespace", "")
    about = tree.get("involvedObject", {}).get("namespace", "")
    is_at_home = (about == namespace or tree.get("eventTime")) if about else namespace in _FOR_THE_CLUSTER
    if not is_at_home:
        errors.invalid("involvedObject.namespace", about, "does not match event.namespace")
    for field in (
        ("reportingComponent", "reportingInstance", "action", "reason") if tree.get("eventTime") else ()
    ):
        errors.given(tree, field, "")


def update(tree: dict[str, Any], old: dict[str, Any], errors: FieldErrors) -> None:
    """Check an update through events.k8s.io/v1, of core Events: only the series goes on, and the note, as clients of v1.20 expect."""
    for field in _FROZEN:
        if (tree.get(field) or None) != (old.get(field) or None):
            errors.invalid(_CALLED.get(field, field), tree.get(field, ""), IMMUTABLE)
    if tree.get("series") != old.get("series"):
        _series(tree, errors)


def _series(tree: dict[str, Any], errors: FieldErrors) -> None:
    if "series" in tree and tree["series"].get("count", 0) < 2:
        errors.invalid("series.count", "", "should be at least 2")


def new_event(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Check an Event of events.k8s.io/v1, which has more required fields than a core one."""
    if not tree.get("eventTime"):
        errors.required("eventTime")
    errors.well_formed(tree.get("metadata", {}), "metadata", name=names.subdomain)
    _series(tree, errors)
    for field in ("reportingController", "reportingInstance", "action", "reason"):
        text = tree.get(field, "")
        if not text:
            errors.required(field)
        elif len(text) > LONGEST:
            errors.invalid(field, "", f"can have at most {LONGEST} characters")
    controller = tree.get("reportingController", "")
    errors.each("reportingController", controller, names.qualified(controller) if controller else ())
    if len(tree.get("note", "")) > LONGEST_NOTE:
        errors.invalid("message", "", f"can have at most {LONGEST_NOTE} characters")
    if tree.get("type") not in ("Normal", "Warning"):
        errors.invalid("type", "", f"has invalid value: {tree.get('type', '')}")
    for field, name in OLD.items():
        if tree.get(field):
            errors.invalid(name, "", "needs to be unset")

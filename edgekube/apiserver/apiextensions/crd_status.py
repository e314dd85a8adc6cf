"""Computes the status of a CustomResourceDefinition.

The status has the conditions NamesAccepted, Established and Terminating. The functions in this module do no
I/O.
"""

from collections.abc import Iterable

from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.resource import AnyResource
from edgekube.apiserver.apiextensions.resources import storage_version
from edgekube.apiserver.registry.deletion import CRD_FINALIZER
from edgekube.lib.json_types import JsonObject

ACCEPTED = "NamesAccepted"
ESTABLISHED = "Established"
TERMINATING = "Terminating"
FINALIZER = CRD_FINALIZER


def naming_status(definition: JsonObject, others: Iterable[AnyResource], now: str) -> JsonObject:
    """Return a CustomResourceDefinition's status after checking its names for conflicts.

    The names must be unique in the API group.

    Args:
        definition: The CustomResourceDefinition.
        others: The served resources that do not belong to this definition.
        now: The current time as an RFC 3339 string, for conditions that change.

    Returns:
        The status with the NamesAccepted and Established conditions, the accepted names and the stored
        versions.
    """
    spec = definition["spec"]
    status = definition.get("status") or {}
    desired = spec["names"]
    group = spec["group"]
    resources = [
        resource for resource in others if resource.group == group and resource.plural != desired["plural"]
    ]
    conflict = _find_conflict(desired, resources)
    accepted = dict(status.get("acceptedNames") or {})
    if conflict is None:
        accepted = dict(desired)
        state = ("True", "NoConflicts", "no conflicts found")
    else:
        state = ("False", conflict[0], f"{conflict[1]} is already in use")
    conditions = list(status.get("conditions") or ())
    _set_condition(conditions, ACCEPTED, state, now)
    before = next((c for c in conditions if c["type"] == ESTABLISHED), None)
    if conflict is None:
        _set_condition(
            conditions,
            ESTABLISHED,
            ("True", "InitialNamesAccepted", "the initial names have been accepted"),
            now,
        )
    elif before is None:
        _set_condition(conditions, ESTABLISHED, ("False", "NotAccepted", "not all names are accepted"), now)
    stored = list(status.get("storedVersions") or ())
    current = storage_version(definition)
    if current not in stored:
        stored.append(current)
    observed = {"observedGeneration": definition["metadata"].get("generation", 1)}
    conditions = [
        condition | observed if condition["type"] in {ACCEPTED, ESTABLISHED} else condition
        for condition in conditions
    ]
    return {"conditions": conditions, "acceptedNames": accepted, "storedVersions": stored, **observed}


def is_established(definition: JsonObject) -> bool:
    """Return whether a CustomResourceDefinition's Established condition is true."""
    return is_condition_true(definition, ESTABLISHED)


def terminating_status(status: JsonObject, reason: str, message: str, now: str) -> JsonObject:
    """Return a copy of a CustomResourceDefinition's status with the Terminating condition set.

    Args:
        status: The current status.
        reason: The condition's reason.
        message: The condition's message.
        now: The current time as an RFC 3339 string.
    """
    conditions = list(status.get("conditions") or ())
    _set_condition(conditions, TERMINATING, ("True", reason, message), now)
    return {**status, "conditions": conditions}


def _find_conflict(desired: JsonObject, resources: Iterable[AnyResource]) -> tuple[str, str] | None:
    """Find the first name of a CustomResourceDefinition that another resource already uses.

    Returns:
        The reason for the NamesAccepted condition and the quoted name, or None if there is no conflict.
    """
    resources = tuple(resources)
    plurals = {
        name
        for resource in resources
        for name in (resource.plural, resource.singular or resource.kind.lower(), *resource.short_names)
    }
    kinds = {name for resource in resources for name in (resource.kind, resource.list_kind)}
    for field, reason in (("plural", "PluralConflict"), ("singular", "SingularConflict")):
        if desired.get(field) in plurals:
            return reason, f'"{desired[field]}"'
    for short in desired.get("shortNames") or ():
        if short in plurals:
            return "ShortNamesConflict", f'"{short}"'
    for field, reason in (("kind", "KindConflict"), ("listKind", "ListKindConflict")):
        if desired.get(field) in kinds:
            return reason, f'"{desired[field]}"'
    return None


def _set_condition(conditions: list[JsonObject], kind: str, state: tuple[str, str, str], now: str) -> None:
    status, reason, message = state
    new = {"type": kind, "status": status, "lastTransitionTime": now, "reason": reason, "message": message}
    for index, old in enumerate(conditions):
        if old["type"] == kind:
            if old["status"] == status:
                new["lastTransitionTime"] = old["lastTransitionTime"]
            conditions[index] = new
            return
    conditions.append(new)

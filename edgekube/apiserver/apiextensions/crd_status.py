"""Computes the status of a CustomResourceDefinition.

The status has the conditions NamesAccepted, Established and Terminating. The functions in this module do no
I/O.
"""

from collections.abc import Iterable, Sequence

from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.patch.tree import restore_field
from edgekube.api.resource import AnyResource
from edgekube.apiserver.apiextensions.resources import storage_version
from edgekube.apiserver.registry.deletion import CRD_FINALIZER
from edgekube.lib.json_types import JsonObject

ACCEPTED = "NamesAccepted"
ESTABLISHED = "Established"
TERMINATING = "Terminating"
FINALIZER = CRD_FINALIZER


def naming_status(definition: JsonObject, others: Iterable[JsonObject], now: str) -> JsonObject:
    """Return a CustomResourceDefinition's status after checking its names for conflicts.

    The names must be unique in the API group.

    Args:
        definition: The CustomResourceDefinition.
        others: The accepted names of the other resources in the group.
        now: The current time as an RFC 3339 string, for conditions that change.

    Returns:
        The status with the NamesAccepted and Established conditions, the accepted names and the stored
        versions.
    """
    status = definition.get("status") or {}
    accepted, conflict = _accept(
        definition["spec"]["names"], status.get("acceptedNames") or {}, others=others
    )
    state = ("True", "NoConflicts", "no conflicts found") if conflict is None else ("False", *conflict)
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


def names_of(resource: AnyResource) -> JsonObject:
    """Return the names of a built-in resource in the format of `status.acceptedNames`."""
    return {
        "plural": resource.plural,
        "singular": resource.singular or resource.kind.lower(),
        "shortNames": resource.short_names,
        "kind": resource.kind,
        "listKind": resource.list_kind,
    }


def _accept(
    desired: JsonObject, before: JsonObject, *, others: Iterable[JsonObject]
) -> tuple[JsonObject, tuple[str, str] | None]:
    """Accept each field of `spec.names` whose new names are free. The other fields keep their value.

    Returns:
        The accepted names, and the reason and the message of the last conflict, if there is one.
    """
    holders = (before, *others)
    accepted = dict(desired)
    conflict = None
    for fields in (("plural", "singular", "shortNames"), ("kind", "listKind")):
        used = {name for holder in holders for field in fields for name in _listed(holder, field)}
        for field in fields:
            taken = used.difference(_listed(before, field))
            if texts := [f'"{name}" is already in use' for name in _listed(desired, field) if name in taken]:
                message = texts[0] if len(texts) == 1 else f"[{', '.join(texts)}]"
                conflict = (f"{field[0].upper()}{field[1:]}Conflict", message)
                restore_field(accepted, before, field)
    return accepted, conflict


def _listed(names: JsonObject, field: str) -> Sequence[str]:
    value = names.get(field) or ()
    return (value,) if isinstance(value, str) else value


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

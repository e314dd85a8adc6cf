"""The status of a CustomResourceDefinition: conditions NamesAccepted, Established and Terminating. Pure."""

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
    """Return the status with conditions NamesAccepted and Established; names are unique within a group."""
    spec = definition["spec"]
    status = definition.get("status") or {}
    desired = spec["names"]
    group = spec["group"]
    rows = [row for row in others if row.group == group and row.plural != desired["plural"]]
    taken = _taken(desired, rows)
    accepted = dict(status.get("acceptedNames") or {})
    if taken is None:
        accepted = dict(desired)
        verdict = ("True", "NoConflicts", "no conflicts found")
    else:
        verdict = ("False", taken[0], f"{taken[1]} is already in use")
    conditions = list(status.get("conditions") or ())
    _say(conditions, ACCEPTED, verdict, now)
    before = next((c for c in conditions if c["type"] == ESTABLISHED), None)
    if taken is None:
        _say(
            conditions,
            ESTABLISHED,
            ("True", "InitialNamesAccepted", "the initial names have been accepted"),
            now,
        )
    elif before is None:
        _say(conditions, ESTABLISHED, ("False", "NotAccepted", "not all names are accepted"), now)
    stored = list(status.get("storedVersions") or ())
    current = storage_version(definition)
    if current not in stored:
        stored.append(current)
    seen = {"observedGeneration": definition["metadata"].get("generation", 1)}
    conditions = [one | seen if one["type"] in {ACCEPTED, ESTABLISHED} else one for one in conditions]
    return {"conditions": conditions, "acceptedNames": accepted, "storedVersions": stored, **seen}


def is_established(definition: JsonObject) -> bool:
    """Whether the definition's resources are served."""
    return is_condition_true(definition, ESTABLISHED)


def terminating_status(
    status: JsonObject, reason: str, message: str, now: str, *, done: bool = False
) -> JsonObject:
    """Return the status while its objects are deleted, or after."""
    conditions = list(status.get("conditions") or ())
    _say(conditions, TERMINATING, ("False" if done else "True", reason, message), now)
    return {**status, "conditions": conditions}


def _taken(desired: JsonObject, rows: Iterable[AnyResource]) -> tuple[str, str] | None:
    """Return the reason and name of the first conflict, None without one."""
    rows = tuple(rows)
    plurals = {
        name for row in rows for name in (row.plural, row.singular or row.kind.lower(), *row.short_names)
    }
    kinds = {name for row in rows for name in (row.kind, row.list_kind)}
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


def _say(conditions: list[JsonObject], kind: str, verdict: tuple[str, str, str], now: str) -> None:
    status, reason, message = verdict
    for number, old in enumerate(conditions):
        if old["type"] == kind:
            since = old["lastTransitionTime"] if old["status"] == status else now
            conditions[number] = _condition(kind, verdict, since)
            return
    conditions.append(_condition(kind, (status, reason, message), now))


def _condition(kind: str, verdict: tuple[str, str, str], since: str) -> JsonObject:
    status, reason, message = verdict
    return {"type": kind, "status": status, "lastTransitionTime": since, "reason": reason, "message": message}

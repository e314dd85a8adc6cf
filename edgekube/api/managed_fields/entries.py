"""Entries of metadata.managedFields, and how updates and applies change them (KEP-555). Pure."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.managed_fields import field_sets
from edgekube.api.managed_fields.compare import FieldChanges, compare, fields_of
from edgekube.api.managed_fields.field_schema import FieldSchema
from edgekube.api.managed_fields.field_sets import Fields
from edgekube.api.managed_fields.merge import merge, remove
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject

APPLY = "Apply"
UPDATE = "Update"
MOST_UPDATES = 10
ANCIENT = "ancient-changes"
BEFORE = "before-first-apply"
FORMAT = "FieldsV1"
SYSTEM: Fields = {
    "f:apiVersion": {},
    "f:kind": {},
    "f:metadata": {
        ".": {},
        "f:name": {},
        "f:namespace": {},
        "f:creationTimestamp": {},
        "f:selfLink": {},
        "f:uid": {},
        "f:generation": {},
        "f:managedFields": {},
        "f:resourceVersion": {},
    },
}
"""What the server itself sets, and nobody owns."""


class InvalidManagedFields(EdgekubeError):
    """metadata.managedFields that cannot be decoded."""


class Manager(msgspec.Struct, frozen=True, order=True):
    """A field manager: name, operation, API version (of updates) and subresource."""

    operation: str
    name: str
    api_version: str = ""
    """"" for those that apply: they are the same through every version."""
    subresource: str = ""


class OwnedFields(msgspec.Struct, frozen=True):
    """The fields of a manager, and when they last changed (RFC 3339)."""

    fields: Fields
    time: str
    api_version: str


Managers = Mapping[Manager, OwnedFields]


@dataclass(frozen=True, slots=True)
class Conflict:
    """A field that an apply would take from another manager."""

    manager: Manager
    path: field_sets.Path


class Conflicts(EdgekubeError):
    """An apply without `force` conflicts with other managers."""

    def __init__(self, found: Sequence[Conflict]) -> None:
        super().__init__(f"{len(found)} conflicts")
        self.found = found


def decode(entries: Sequence[JsonObject], *, known: bool = False) -> dict[Manager, OwnedFields]:
    """Read metadata.managedFields; raises InvalidManagedFields. `known`: the sets of fields are well formed."""
    found: dict[Manager, OwnedFields] = {}
    for entry in entries:
        operation = entry.get("operation")
        version = entry.get("apiVersion")
        fields = entry.get("fieldsV1", {})
        good = operation in {APPLY, UPDATE} and version and entry.get("fieldsType") == FORMAT
        if not good or not (known or _well_formed(fields)):
            raise InvalidManagedFields(f"invalid managedFields entry of {entry.get('manager')!r}")
        who = manager(str(operation), entry.get("manager", ""), str(version), entry.get("subresource", ""))
        found[who] = OwnedFields(fields, entry.get("time") or "", str(version))
    return found


def manager(operation: str, name: str, api_version: str, subresource: str = "") -> Manager:
    """Return who writes through `api_version`."""
    return Manager(operation, name, "" if operation == APPLY else api_version, subresource)


def _well_formed(fields: Any) -> bool:
    return isinstance(fields, dict) and all(
        (key == field_sets.SELF or key[:2] in {"f:", "k:", "v:", "i:"}) and _well_formed(below)
        for key, below in fields.items()
    )


def encode(managers: Managers) -> list[JsonObject]:
    """Return the entries, those that apply first, then by age."""
    entries = []
    for who in sorted(
        managers, key=lambda m: (m.operation, managers[m].time, m.name, m.api_version, m.subresource)
    ):
        owned = managers[who]
        entry: JsonObject = {
            "manager": who.name,
            "operation": who.operation,
            "apiVersion": owned.api_version,
            "time": owned.time,
            "fieldsType": FORMAT,
            "fieldsV1": owned.fields,
        }
        if not owned.time:
            del entry["time"]
        if who.subresource:
            entry["subresource"] = who.subresource
        entries.append(entry)
    return entries


# `ignored` are top-level elements (`f:status`) that a write of this kind leaves alone.


def updated(
    managers: Managers,
    old: JsonObject,
    new: JsonObject,
    *,
    field_schema: FieldSchema,
    who: Manager,
    now: str,
    ignored: Container[str] = (),
) -> dict[Manager, OwnedFields]:
    """Return the owners after an ordinary write: what it changed is the writer's alone."""
    if not managers and old.get("metadata", {}).get("uid"):
        # Nobody kept track so far, or a client reset them: the first apply begins.
        return {}
    change = compare(old, new, field_schema)
    return written(
        managers, dict.fromkeys(versions_of(managers), change), change, who=who, now=now, ignored=ignored
    )


def versions_of(managers: Managers) -> set[str]:
    """Return the versions that owners' fields are kept in."""
    return {owned.api_version for owned in managers.values()}


def written(
    managers: Managers,
    changes: Mapping[str, FieldChanges],
    change: FieldChanges,
    *,
    who: Manager,
    now: str,
    ignored: Container[str] = (),
) -> dict[Manager, OwnedFields]:
    """Return the owners after an ordinary write that is `change`, or `changes` in the version of each owner."""
    changed = without_server_fields(change.changed, ignored)
    if not changed and not change.removed and not any(changes.values()):
        return dict(managers)
    found: dict[Manager, OwnedFields] = {}
    for other, owned in managers.items():
        theirs = changes[owned.api_version]
        left = field_sets.difference(owned.fields, theirs.removed)
        if other != who:
            taken = changed if theirs is change else without_server_fields(theirs.changed, ignored)
            left = field_sets.difference(left, taken)
        if left:
            found[other] = owned if left == owned.fields else OwnedFields(left, owned.time, owned.api_version)
    before = found.get(who)
    mine = field_sets.union(before.fields, changed) if before else changed
    if mine and (before is None or mine != before.fields or change):
        found[who] = OwnedFields(field_sets.ordered(mine), now, who.api_version)
    return _capped(found)


def without_server_fields(fields: Fields, ignored: Container[str]) -> Fields:
    """Leave out what the server sets, and whole top-level fields that this kind of write does not touch."""
    return field_sets.difference({k: v for k, v in fields.items() if k not in ignored}, SYSTEM)


def _capped(managers: dict[Manager, OwnedFields]) -> dict[Manager, OwnedFields]:
    """Keep the newest updaters; merge the oldest ones into one entry."""
    updaters = sorted(
        (m for m in managers if m.operation == UPDATE), key=lambda m: (managers[m].time, m.name)
    )
    surplus = len(updaters) - MOST_UPDATES
    if surplus <= 0:
        return managers
    found = dict(managers)
    known = any(m.name == ANCIENT for m in updaters)
    for old in [m for m in updaters if m.name != ANCIENT][: surplus + (not known)]:
        ancient = Manager(UPDATE, ANCIENT, old.api_version)
        owned = found.pop(old)
        kept = found.get(ancient)
        fields = field_sets.union(kept.fields, owned.fields) if kept else owned.fields
        found[ancient] = OwnedFields(fields, max(owned.time, kept.time if kept else ""), owned.api_version)
    return found


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The object and its managers after an apply."""

    tree: JsonObject
    managers: Managers


def applied(
    managers: Managers,
    live: JsonObject,
    config: JsonObject,
    *,
    field_schema: FieldSchema,
    who: Manager,
    version: str,
    now: str,
    force: bool,
    ignored: Container[str] = (),
) -> ApplyResult:
    """Apply a configuration; raises Conflicts, and SchemaMismatch for unknown fields."""
    configured = without_server_fields(fields_of(config, field_schema, strict=True), ignored)
    config = {name: value for name, value in config.items() if f"f:{name}" not in ignored}
    found = dict(managers)
    if not found and live.get("metadata", {}).get("uid"):
        # Somebody made it before anybody kept track: what is there is not up for grabs.
        before = without_server_fields(fields_of(live, field_schema), ignored)
        found[Manager(UPDATE, BEFORE, version)] = OwnedFields(before, now, version)
    last = found.pop(who, None)
    merged = merge(live, config, field_schema)
    if last is not None:
        owned: Fields = configured
        for rest in found.values():
            owned = field_sets.union(owned, rest.fields)
        merged = remove(merged, last.fields, field_sets.union(owned, SYSTEM), field_schema)
    change = compare(live, merged, field_schema)
    take_over(found, dict.fromkeys(versions_of(found), change), force=force)
    if configured:
        found[who] = applied_entry(last, configured, version, now)
    return ApplyResult(merged, found)


def applied_entry(last: OwnedFields | None, configured: Fields, version: str, now: str) -> OwnedFields:
    """Return what an applier owns now; the same as before when nothing is different."""
    if last is not None and last.fields == configured and last.api_version == version:
        return last
    return OwnedFields(field_sets.ordered(configured), now, version)


def take_over(found: dict[Manager, OwnedFields], changes: Mapping[str, FieldChanges], *, force: bool) -> None:
    """Take what an apply changed, in the version of each owner, from the owners; raises Conflicts."""
    new = {version: field_sets.difference(change.changed, SYSTEM) for version, change in changes.items()}
    conflicts = [
        Conflict(other, path)
        for other, mine in sorted(found.items())
        for path in field_sets.paths(field_sets.intersection(mine.fields, new[mine.api_version]))
    ]
    if conflicts and not force:
        raise Conflicts(conflicts)
    for loser, mine in list(found.items()):
        left = field_sets.difference(
            field_sets.difference(mine.fields, new[mine.api_version]), changes[mine.api_version].removed
        )
        if not left:
            del found[loser]
        elif left != mine.fields:
            found[loser] = OwnedFields(left, mine.time, mine.api_version)

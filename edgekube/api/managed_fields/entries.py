"""Computes how updates and applies change `metadata.managedFields` (KEP-555).

The functions in this module do no I/O.
"""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.managed_fields import field_sets
from edgekube.api.managed_fields.compare import FieldChanges, compare, fields_of, with_atomic_values
from edgekube.api.managed_fields.field_schema import FieldSchema
from edgekube.api.managed_fields.field_sets import Fields
from edgekube.api.managed_fields.merge import merge, remove
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject

APPLY = "Apply"
UPDATE = "Update"
MAX_UPDATE_MANAGERS = 10
"""The maximum number of Update entries. Older entries are merged into one."""
ANCIENT_CHANGES = "ancient-changes"
BEFORE_FIRST_APPLY = "before-first-apply"
FORMAT = "FieldsV1"
SERVER_FIELDS: Fields = {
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
"""The fields that the server sets. No manager owns them."""


class InvalidManagedFields(EdgekubeError):
    """An entry of `metadata.managedFields` cannot be decoded."""


class Manager(msgspec.Struct, frozen=True, order=True):
    """The identity of a field manager: its operation, name, API version and subresource."""

    operation: str
    name: str
    api_version: str = ""
    """Empty for the Apply operation, because an applier has the same identity in every API version."""
    subresource: str = ""


class OwnedFields(msgspec.Struct, frozen=True):
    """The fields that a field manager owns, and the time of their last change (RFC 3339)."""

    fields: Fields
    time: str
    api_version: str


Managers = Mapping[Manager, OwnedFields]


@dataclass(frozen=True, slots=True)
class Conflict:
    """A field that a server-side apply would change although another field manager owns it."""

    manager: Manager
    path: field_sets.Path


class Conflicts(EdgekubeError):
    """A server-side apply without `force` would change fields that other field managers own."""

    def __init__(self, found: Sequence[Conflict]) -> None:
        super().__init__(f"{len(found)} conflicts")
        self.found = found


def decode(entries: Sequence[JsonObject], *, known: bool = False) -> dict[Manager, OwnedFields]:
    """Decode `metadata.managedFields` into the fields that each field manager owns.

    Args:
        known: Whether the field sets are already known to be well formed. If True, they are not validated.

    Raises:
        InvalidManagedFields: An entry is malformed.
    """
    managers: dict[Manager, OwnedFields] = {}
    for entry in entries:
        operation = entry.get("operation")
        version = entry.get("apiVersion")
        fields = entry.get("fieldsV1", {})
        is_valid = operation in {APPLY, UPDATE} and version and entry.get("fieldsType") == FORMAT
        if not is_valid or not (known or _well_formed(fields)):
            raise InvalidManagedFields(f"invalid managedFields entry of {entry.get('manager')!r}")
        owner = manager(str(operation), entry.get("manager", ""), str(version), entry.get("subresource", ""))
        managers[owner] = OwnedFields(fields, entry.get("time") or "", str(version))
    return managers


def manager(operation: str, name: str, api_version: str, subresource: str = "") -> Manager:
    """Build the identity of a field manager.

    Args:
        operation: "Apply" or "Update".
        name: The name of the field manager.
        api_version: The API version of the request. It is part of the identity only for updates.
        subresource: The subresource of the request, or "" for the main resource.
    """
    return Manager(operation, name, "" if operation == APPLY else api_version, subresource)


def _well_formed(fields: Any) -> bool:
    return isinstance(fields, dict) and all(
        (key == field_sets.SELF or key[:2] in {"f:", "k:", "v:", "i:"}) and _well_formed(below)
        for key, below in fields.items()
    )


def encode(managers: Managers) -> list[JsonObject]:
    """Encode field managers as the list in `metadata.managedFields`.

    Apply entries come before Update entries. Within each group, the oldest entry comes first.
    """
    entries = []
    for owner in sorted(
        managers, key=lambda m: (m.operation, managers[m].time, m.name, m.api_version, m.subresource)
    ):
        owned = managers[owner]
        entry: JsonObject = {
            "manager": owner.name,
            "operation": owner.operation,
            "apiVersion": owned.api_version,
            "time": owned.time,
            "fieldsType": FORMAT,
            "fieldsV1": owned.fields,
        }
        if not owned.time:
            del entry["time"]
        if owner.subresource:
            entry["subresource"] = owner.subresource
        entries.append(entry)
    return entries


def updated(
    managers: Managers,
    old: JsonObject,
    new: JsonObject,
    *,
    field_schema: FieldSchema,
    writer: Manager,
    now: str,
    ignored: Container[str] = (),
) -> dict[Manager, OwnedFields]:
    """Return the fields that each field manager owns after a create, update or patch.

    This function does not handle server-side apply. The manager that makes the request becomes the only owner
    of the fields that it changed.

    Args:
        managers: The field managers and their fields before the write.
        old: The object before the write. It is empty for a create.
        new: The object after the write.
        field_schema: Describes which parts of the object can have separate field managers.
        writer: The manager that makes the request.
        now: The current time in RFC 3339 format.
        ignored: Top-level FieldsV1 keys, such as `f:status`, that this kind of write does not affect.
    """
    if not managers and old.get("metadata", {}).get("uid"):
        # The object was never tracked, or a client reset its managers. Tracking starts with the first apply.
        return {}
    change = compare(old, new, field_schema).without(ignored)
    return record_changes(
        {owner: for_schema(owned, field_schema) for owner, owned in managers.items()},
        dict.fromkeys(versions_of(managers), change),
        change,
        writer=writer,
        now=now,
    )


def for_schema(owned: OwnedFields, field_schema: FieldSchema) -> OwnedFields:
    """Adapt a manager's fields to the current schema, which can change only for a custom resource."""
    if not field_schema.is_custom:
        return owned
    return OwnedFields(with_atomic_values(owned.fields, field_schema), owned.time, owned.api_version)


def versions_of(managers: Managers) -> set[str]:
    """Return the API versions in which the field managers' `managedFields` entries are recorded."""
    return {owned.api_version for owned in managers.values()}


def record_changes(
    managers: Managers,
    changes: Mapping[str, FieldChanges],
    change: FieldChanges,
    *,
    writer: Manager,
    now: str,
) -> dict[Manager, OwnedFields]:
    """Return the fields that each field manager owns after a write other than server-side apply.

    Args:
        managers: The field managers and their fields before the write.
        changes: The changed fields in each API version that a manager uses.
        change: The changed fields in the API version of the request.
        writer: The manager that makes the request.
        now: The current time in RFC 3339 format.
    """
    changed = without_server_fields(change.changed, ())
    if not changed and not change.removed and not any(changes.values()):
        return dict(managers)
    result: dict[Manager, OwnedFields] = {}
    for other, owned in managers.items():
        version_change = changes[owned.api_version]
        remaining = field_sets.difference(owned.fields, version_change.removed)
        if other != writer:
            taken = changed if version_change is change else without_server_fields(version_change.changed, ())
            remaining = field_sets.difference(remaining, taken)
        if remaining:
            result[other] = (
                owned if remaining == owned.fields else OwnedFields(remaining, owned.time, owned.api_version)
            )
    previous = result.get(writer)
    writer_fields = field_sets.union(previous.fields, changed) if previous else changed
    if writer_fields and (previous is None or writer_fields != previous.fields or change):
        result[writer] = OwnedFields(field_sets.ordered(writer_fields), now, writer.api_version)
    return _capped(result)


def without_server_fields(fields: Fields, ignored: Container[str]) -> Fields:
    """Return a FieldsV1 set without the fields that the API server itself sets.

    The top-level keys in `ignored`, such as `f:status`, are also left out.
    """
    return field_sets.difference({k: v for k, v in fields.items() if k not in ignored}, SERVER_FIELDS)


def _capped(managers: dict[Manager, OwnedFields]) -> dict[Manager, OwnedFields]:
    """Limit the number of Update entries in `managedFields` by merging the oldest entries."""
    updaters = sorted(
        (m for m in managers if m.operation == UPDATE), key=lambda m: (managers[m].time, m.name)
    )
    surplus = len(updaters) - MAX_UPDATE_MANAGERS
    if surplus <= 0:
        return managers
    result = dict(managers)
    has_ancient = any(m.name == ANCIENT_CHANGES for m in updaters)
    for old in [m for m in updaters if m.name != ANCIENT_CHANGES][: surplus + (not has_ancient)]:
        ancient = Manager(UPDATE, ANCIENT_CHANGES, old.api_version)
        owned = result.pop(old)
        existing = result.get(ancient)
        fields = field_sets.union(existing.fields, owned.fields) if existing else owned.fields
        result[ancient] = OwnedFields(
            fields, max(owned.time, existing.time if existing else ""), owned.api_version
        )
    return result


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The object and its field managers after a server-side apply."""

    tree: JsonObject
    managers: Managers


def applied(
    managers: Managers,
    live: JsonObject,
    config: JsonObject,
    *,
    field_schema: FieldSchema,
    writer: Manager,
    version: str,
    now: str,
    force: bool,
    ignored: Container[str] = (),
) -> ApplyResult:
    """Perform a server-side apply, and return the merged object and its field managers.

    Args:
        managers: The field managers before the apply.
        live: The stored object.
        config: The configuration that the client applies.
        field_schema: Describes which parts of the object can have separate field managers.
        writer: The field manager that makes the request.
        version: The API version of the configuration.
        now: The current time in RFC 3339 format.
        force: Whether to take ownership of conflicting fields instead of failing.
        ignored: Top-level FieldsV1 keys, such as `f:status`, that this kind of write does not affect.

    Raises:
        Conflicts: The apply changes fields that other managers own, and `force` is not set.
        SchemaMismatch: The configuration has a field that the schema does not declare.
    """
    configured = without_server_fields(fields_of(config, field_schema, strict=True), ignored)
    config = {name: value for name, value in config.items() if f"f:{name}" not in ignored}
    result = {owner: for_schema(owned, field_schema) for owner, owned in managers.items()}
    if not result and live.get("metadata", {}).get("uid"):
        # The object predates field tracking. Give its fields an owner, so that changing them is a conflict.
        before = without_server_fields(compare({}, live, field_schema).changed, ignored)
        result[Manager(UPDATE, BEFORE_FIRST_APPLY, version, writer.subresource)] = OwnedFields(
            before, now, version
        )
    last = result.pop(writer, None)
    merged = merge(live, config, field_schema)
    if last is not None:
        owned: Fields = configured
        for other in result.values():
            owned = field_sets.union(owned, other.fields)
        merged = remove(merged, last.fields, field_sets.union(owned, SERVER_FIELDS), field_schema)
    change = compare(live, merged, field_schema).without(ignored)
    take_over(result, dict.fromkeys(versions_of(result), change), force=force)
    if configured:
        result[writer] = applied_entry(last, configured, version, now)
    return ApplyResult(merged, result)


def applied_entry(last: OwnedFields | None, configured: Fields, version: str, now: str) -> OwnedFields:
    """Return the `managedFields` entry for a field manager that performs a server-side apply.

    An unchanged entry keeps its timestamp.

    Args:
        last: The field manager's previous entry, or None if it has none.
        configured: The fields in the applied configuration.
        version: The API version of the configuration.
        now: The current time in RFC 3339 format.
    """
    if last is not None and last.fields == configured and last.api_version == version:
        return last
    return OwnedFields(field_sets.ordered(configured), now, version)


def take_over(
    managers: dict[Manager, OwnedFields], changes: Mapping[str, FieldChanges], *, force: bool
) -> None:
    """Take the fields that a server-side apply changed away from the other field managers.

    Args:
        managers: All field managers except the one that applies. The dict is modified in place.
        changes: The changed fields in each API version that a manager uses.
        force: Whether to take ownership of conflicting fields instead of failing.

    Raises:
        Conflicts: Another manager owns a changed field, and `force` is not set.
    """
    new = {
        version: field_sets.difference(change.changed, SERVER_FIELDS) for version, change in changes.items()
    }
    conflicts = [
        Conflict(other, path)
        for other, owned in sorted(managers.items())
        for path in field_sets.paths(field_sets.intersection(owned.fields, new[owned.api_version]))
    ]
    if conflicts and not force:
        raise Conflicts(conflicts)
    for owner, owned in list(managers.items()):
        remaining = field_sets.difference(
            field_sets.difference(owned.fields, new[owned.api_version]), changes[owned.api_version].removed
        )
        if not remaining:
            del managers[owner]
        elif remaining != owned.fields:
            managers[owner] = OwnedFields(remaining, owned.time, owned.api_version)

"""Tracks managed fields for a kind that has several API versions (KEP-555, "Versioning").

Each manager's field set stays in the API version of its request. To find changes, the objects are converted
to that version. Field sets are never converted. Managers whose version no longer exists are dropped, as in
structured-merge-diff. Also as there, a subresource ignores fields only for the managers of its own version.
"""

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from dataclasses import dataclass

from edgekube.api.managed_fields import field_sets
from edgekube.api.managed_fields.compare import FieldChanges, all_fields, compare, fields_of
from edgekube.api.managed_fields.entries import (
    BEFORE_FIRST_APPLY,
    SERVER_FIELDS,
    UPDATE,
    ApplyResult,
    Manager,
    Managers,
    OwnedFields,
    applied_entry,
    for_schema,
    record_changes,
    take_over,
    versions_of,
    without_server_fields,
)
from edgekube.api.managed_fields.field_schema import FieldSchema
from edgekube.api.managed_fields.merge import merge, remove
from edgekube.lib.json_types import JsonObject


@dataclass(frozen=True, slots=True)
class VersionedSchema:
    """The field ownership rules of one API version, and a converter to that version."""

    field_schema: FieldSchema
    convert: Callable[[JsonObject], Awaitable[JsonObject]]


Forms = Mapping[str, VersionedSchema]
"""The schema and converter for each `apiVersion`."""


async def updated(
    managers: Managers,
    old: JsonObject,
    new: JsonObject,
    *,
    forms: Forms,
    writer: Manager,
    now: str,
    ignored: Container[str] = (),
) -> dict[Manager, OwnedFields]:
    """Return the fields that each field manager owns after a write other than server-side apply.

    The managers may use different API versions. `forms` has the schema and converter for each API version.
    See `entries.updated` for the other arguments.
    """
    if not managers and old.get("metadata", {}).get("uid"):
        return {}
    known = _in_known_versions(managers, forms)
    changes = await _changes(old, new, {*versions_of(known), writer.api_version}, forms)
    changes[writer.api_version] = changes[writer.api_version].without(ignored)
    return record_changes(known, changes, changes[writer.api_version], writer=writer, now=now)


async def applied(
    managers: Managers,
    live: JsonObject,
    config: JsonObject,
    *,
    forms: Forms,
    writer: Manager,
    version: str,
    now: str,
    force: bool,
    ignored: Container[str] = (),
) -> ApplyResult:
    """Perform a server-side apply on an object whose field managers use several API versions.

    The stored object `live` and the applied configuration `config` must both be in the API version `version`.
    `forms` has the schema and converter for each API version. See `entries.applied` for the other arguments
    and the exceptions.
    """
    field_schema = forms[version].field_schema
    configured = without_server_fields(fields_of(config, field_schema, strict=True), ignored)
    if not field_schema.is_custom:
        config = {name: value for name, value in config.items() if f"f:{name}" not in ignored}
    result = _in_known_versions(managers, forms)
    if not managers and live.get("metadata", {}).get("uid"):
        before = without_server_fields(compare({}, live, field_schema).changed, ignored)
        result[Manager(UPDATE, BEFORE_FIRST_APPLY, version, writer.subresource)] = OwnedFields(
            before, now, version
        )
    last = result.pop(writer, None)
    merged = merge(live, config, field_schema)
    if last is not None:
        owners = [*result.values(), OwnedFields(configured, now, version)]
        merged = await _pruned(merged, last, owners, version, forms)
    changes = await _changes(live, merged, {*versions_of(result), version}, forms, source_version=version)
    changes[version] = changes[version].without(ignored)
    take_over(result, changes, force=force)
    if configured:
        result[writer] = applied_entry(last, configured, version, now)
    return ApplyResult(merged, result)


async def _pruned(
    merged: JsonObject, last: OwnedFields, owners: Iterable[OwnedFields], version: str, forms: Forms
) -> JsonObject:
    """Remove the fields that a server-side apply dropped and that no field manager still owns.

    `merged` is the object after the apply, and `last` describes the same field manager's previous apply.
    Return the pruned object.
    """
    owned: dict[str, field_sets.Fields] = {}
    for owner in owners:
        owned[owner.api_version] = field_sets.union(owned.get(owner.api_version, {}), owner.fields)
    last_version = last.api_version
    whole = await _convert(merged, version, last_version, forms)
    still_owned = field_sets.union(owned.pop(last_version, {}), SERVER_FIELDS)
    pruned = remove(whole, last.fields, still_owned, forms[last_version].field_schema)
    for other in sorted(owned):
        # Restore the fields that a manager owns in another API version.
        field_schema = forms[other].field_schema
        full = await _convert(whole, last_version, other, forms)
        rest = await _convert(pruned, last_version, other, forms)
        remaining = fields_of(rest, field_schema)
        removed = field_sets.difference(fields_of(full, field_schema), remaining)
        if not removed:
            continue
        restored = remove(
            full,
            removed,
            field_sets.union(field_sets.union(remaining, owned[other]), SERVER_FIELDS),
            field_schema,
        )
        if restored != rest:
            pruned = await _convert(restored, other, last_version, forms)
    # A restored value keeps its parts that were never applied, such as defaults.
    last_schema = forms[last_version].field_schema
    pruned = remove(whole, last.fields, all_fields(pruned, last_schema), last_schema)
    return await _convert(pruned, last_version, version, forms)


def _in_known_versions(managers: Managers, forms: Forms) -> dict[Manager, OwnedFields]:
    return {
        owner: for_schema(owned, forms[owned.api_version].field_schema)
        for owner, owned in managers.items()
        if owned.api_version in forms
    }


async def _changes(
    old: JsonObject, new: JsonObject, versions: Iterable[str], forms: Forms, *, source_version: str = ""
) -> dict[str, FieldChanges]:
    """Return the fields that differ between `old` and `new`, for each API version in `versions`.

    Both objects are converted to each version before they are compared.
    """
    found = {}
    for version in versions:
        before = await _convert(old, source_version, version, forms) if old else {}
        found[version] = compare(
            before, await _convert(new, source_version, version, forms), forms[version].field_schema
        )
    return found


async def _convert(tree: JsonObject, source_version: str, version: str, forms: Forms) -> JsonObject:
    return tree if source_version == version else await forms[version].convert(tree)

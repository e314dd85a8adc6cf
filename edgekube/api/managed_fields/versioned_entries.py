"""
Managed fields kept in several API versions of a kind (KEP-555, "Versioning").

Each owner's set stays in the version it wrote through: to compare, objects are converted to that version,
never sets. Owners of a version that there is no more are forgotten, as structured-merge-diff does it.
"""

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from dataclasses import dataclass

from edgekube.api.managed_fields import field_sets
from edgekube.api.managed_fields.compare import FieldChanges, compare, fields_of
from edgekube.api.managed_fields.entries import (
    BEFORE,
    SYSTEM,
    UPDATE,
    ApplyResult,
    Manager,
    Managers,
    OwnedFields,
    applied_entry,
    take_over,
    versions_of,
    without_server_fields,
    written,
)
from edgekube.api.managed_fields.field_schema import FieldSchema
from edgekube.api.managed_fields.merge import merge, remove
from edgekube.lib.json_types import JsonObject


@dataclass(frozen=True, slots=True)
class VersionedSchema:
    """The ownership schema of one API version; `convert` converts objects to it."""

    field_schema: FieldSchema
    convert: Callable[[JsonObject], Awaitable[JsonObject]]


Forms = Mapping[str, VersionedSchema]
"""By apiVersion."""


async def updated(
    managers: Managers,
    old: JsonObject,
    new: JsonObject,
    *,
    forms: Forms,
    who: Manager,
    now: str,
    ignored: Container[str] = (),
) -> dict[Manager, OwnedFields]:
    """Return the owners after an ordinary write through the version of `who`; see `entries.updated`."""
    if not managers and old.get("metadata", {}).get("uid"):
        return {}
    known = _known(managers, forms)
    changes = await _changes(old, new, {*versions_of(known), who.api_version}, forms)
    return written(known, changes, changes[who.api_version], who=who, now=now, ignored=ignored)


async def applied(
    managers: Managers,
    live: JsonObject,
    config: JsonObject,
    *,
    forms: Forms,
    who: Manager,
    version: str,
    now: str,
    force: bool,
    ignored: Container[str] = (),
) -> ApplyResult:
    """Apply a configuration of `version`, which `live` is of too; see `entries.applied`."""
    field_schema = forms[version].field_schema
    configured = without_server_fields(fields_of(config, field_schema, strict=True), ignored)
    config = {name: value for name, value in config.items() if f"f:{name}" not in ignored}
    found = _known(managers, forms)
    if not managers and live.get("metadata", {}).get("uid"):
        before = without_server_fields(fields_of(live, field_schema), ignored)
        found[Manager(UPDATE, BEFORE, version)] = OwnedFields(before, now, version)
    last = found.pop(who, None)
    merged = merge(live, config, field_schema)
    if last is not None:
        owners = [*found.values(), OwnedFields(configured, now, version)]
        merged = await _pruned(merged, last, owners, version, forms)
    take_over(found, await _changes(live, merged, versions_of(found), forms, here=version), force=force)
    if configured:
        found[who] = applied_entry(last, configured, version, now)
    return ApplyResult(merged, found)


async def _pruned(
    merged: JsonObject, last: OwnedFields, owners: Iterable[OwnedFields], version: str, forms: Forms
) -> JsonObject:
    """Return `merged` without the fields that were applied last time and have no owner now."""
    owned: dict[str, field_sets.Fields] = {}
    for one in owners:
        owned[one.api_version] = field_sets.union(owned.get(one.api_version, {}), one.fields)
    at = last.api_version
    whole = await _in(merged, version, at, forms)
    kept = field_sets.union(owned.pop(at, {}), SYSTEM)
    pruned = remove(whole, last.fields, kept, forms[at].field_schema)
    for other in sorted(owned):
        # What somebody owns in another version comes back.
        field_schema = forms[other].field_schema
        full = await _in(whole, at, other, forms)
        rest = await _in(pruned, at, other, forms)
        there = fields_of(rest, field_schema)
        gone = field_sets.difference(fields_of(full, field_schema), there)
        if not gone:
            continue
        back = remove(
            full, gone, field_sets.union(field_sets.union(there, owned[other]), SYSTEM), field_schema
        )
        if back != rest:
            pruned = await _in(back, other, at, forms)
    return await _in(pruned, at, version, forms)


def _known(managers: Managers, forms: Forms) -> dict[Manager, OwnedFields]:
    return {who: owned for who, owned in managers.items() if owned.api_version in forms}


async def _changes(
    old: JsonObject, new: JsonObject, versions: Iterable[str], forms: Forms, *, here: str = ""
) -> Mapping[str, FieldChanges]:
    """Return what changed, as each version sees it."""
    found = {}
    for version in versions:
        before = await _in(old, here, version, forms) if old else {}
        found[version] = compare(before, await _in(new, here, version, forms), forms[version].field_schema)
    return found


async def _in(tree: JsonObject, here: str, version: str, forms: Forms) -> JsonObject:
    return tree if here == version else await forms[version].convert(tree)

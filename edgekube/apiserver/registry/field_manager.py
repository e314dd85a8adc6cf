"""The field manager: metadata.managedFields of every write (k8s.io/apimachinery/pkg/util/managedfields)."""

from collections.abc import Container, Sequence

import msgspec

from edgekube.api import managed_fields
from edgekube.api.managed_fields import BuiltInSchemas, FieldSchema, Manager, Managers, versioned_entries
from edgekube.api.resource import AnyResource, Durability
from edgekube.api.schema import Schemas
from edgekube.apiserver.registry.versions import Convert, VersionRegistry
from edgekube.lib.json_types import JsonObject

RESET_ENTRIES: list[JsonObject] = [{}]
"""What a client sends to forget all owners."""
NOT_STATUS = frozenset({"f:status"})
OTHER = frozenset({"f:spec", "f:data"})


class FieldManager:
    """Updates the managed fields of every object that is kept on disk."""

    def __init__(self, schemas: Schemas, versions: VersionRegistry | None = None) -> None:
        self._schemas = schemas
        self._versions = versions or VersionRegistry({})
        self._built_in = BuiltInSchemas(schemas.definition)
        self._field_schemas: dict[tuple[str, str], tuple[object, FieldSchema]] = {}

    def field_schema_of(self, row: AnyResource) -> FieldSchema:
        """Return the ownership schema of a kind."""
        key = (row.api_version, row.kind)
        known = self._field_schemas.get(key)
        if known is None or known[0] is not row.custom:
            known = self._field_schemas[key] = (row.custom, self._new_schema(row))
        return known[1]

    def _new_schema(self, row: AnyResource) -> FieldSchema:
        if row.custom is not None:
            metadata = self._built_in.of("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
            return managed_fields.of_schema(row.custom.schema, metadata)
        name = self._schemas.definition_of(row.api_version, row.kind)
        return managed_fields.DEDUCED if name is None else self._built_in.of(name)

    def record_update(
        self,
        row: AnyResource,
        new: JsonObject,
        old: JsonObject | None,
        *,
        manager: str,
        subresource: str,
        now: str,
        sent: bytes | None = None,
    ) -> None:
        """
        Set the managed fields of `new`, which an update by `manager` made of `old` (None: it was created).

        `sent` is `new` before admission, as JSON: what that adds belongs to nobody.
        """
        meta = new["metadata"]
        if row.durability is Durability.VOLATILE:
            # Events and the like live for minutes and in memory: nobody applies them.
            meta.pop("managedFields", None)
            return
        who = Manager(managed_fields.UPDATE, manager, row.api_version, subresource)
        owners = self._owners(new, old or {})
        found = managed_fields.updated(
            owners,
            _bare(old or {}),
            _bare(msgspec.json.decode(sent) if sent else new),
            field_schema=self.field_schema_of(row),
            who=who,
            now=now,
            ignored=reset_fields(row, subresource),
        )
        set_managed_fields(new, found)

    def owned_in_other_version(self, row: AnyResource, owned: JsonObject | None, version: str) -> bool:
        """Whether managed fields of `owned` are kept in another version than that of `row`."""
        if self._versions.shown(row) is None:
            return False
        entries = ((owned or {}).get("metadata") or {}).get("managedFields") or ()
        return version != row.api_version or any(entry.get("apiVersion") != version for entry in entries)

    def forms(self, storage: AnyResource) -> versioned_entries.Forms:
        """Return the versions of what is stored as `storage`."""
        views = self._versions.shown(storage) or {}
        found = {version: self._form(view.row, view.convert) for version, view in views.items()}
        for view in views.values():
            found.setdefault(storage.api_version, self._form(storage, view.convert))
        return found

    def _form(self, row: AnyResource, convert: Convert) -> versioned_entries.VersionedSchema:
        async def converted(tree: JsonObject) -> JsonObject:
            return (await convert([tree], row.api_version))[0]

        return versioned_entries.VersionedSchema(self.field_schema_of(row), converted)

    async def update_across_versions(
        self,
        row: AnyResource,
        new: JsonObject,
        old: JsonObject | None,
        *,
        manager: str,
        version: str,
        subresource: str,
        now: str,
        sent: bytes | None = None,
    ) -> None:
        """Set the managed fields of `new`, stored as `row`, after an update through `version`; see `record_update`."""
        if row.durability is Durability.VOLATILE:
            new["metadata"].pop("managedFields", None)
            return
        found = await versioned_entries.updated(
            self._owners(new, old or {}),
            _bare(old or {}),
            _bare(msgspec.json.decode(sent) if sent else new),
            forms=self.forms(row),
            who=Manager(managed_fields.UPDATE, manager, version, subresource),
            now=now,
            ignored=reset_fields(row, subresource),
        )
        set_managed_fields(new, found)

    @staticmethod
    def _owners(new: JsonObject, old: JsonObject) -> Managers:
        """Return the owners before the write; a client may have changed them on purpose."""
        before = (old.get("metadata") or {}).get("managedFields") or []
        sent = new["metadata"].get("managedFields")
        if sent == RESET_ENTRIES:
            return {}
        if sent and sent != before:
            try:
                return managed_fields.decode(sent)
            except managed_fields.InvalidManagedFields:
                pass
        # Written by us: nobody needs to look at every field again.
        return decode_managers(before, known=True)


def reset_fields(row: AnyResource, subresource: str) -> Container[str]:
    """Return the top-level fields that a write through a subresource does not touch (reset fields)."""
    if subresource == "status":
        return OTHER
    return NOT_STATUS if "status" in row.subresources else ()


def decode_managers(entries: Sequence[JsonObject], *, known: bool = False) -> Managers:
    """Decode managed fields; none when they are invalid. `known`: the server wrote them, so they are valid."""
    try:
        return managed_fields.decode(entries, known=known)
    except managed_fields.InvalidManagedFields:
        return {}


def set_managed_fields(tree: JsonObject, managers: Managers) -> None:
    """Write the owners into an object."""
    entries = managed_fields.encode(managers)
    if entries:
        tree["metadata"]["managedFields"] = entries
    else:
        tree["metadata"].pop("managedFields", None)


def _bare(tree: JsonObject) -> JsonObject:
    """Return an object without its managed fields, which nobody manages."""
    meta = tree.get("metadata")
    if not meta or "managedFields" not in meta:
        return tree
    return {**tree, "metadata": {name: value for name, value in meta.items() if name != "managedFields"}}

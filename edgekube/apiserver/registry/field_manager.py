"""Updates metadata.managedFields on every write (k8s.io/apimachinery/pkg/util/managedfields)."""

from collections.abc import Container, Sequence

import msgspec

from edgekube.api.managed_fields import entries as managed_fields
from edgekube.api.managed_fields import versioned_entries
from edgekube.api.managed_fields.entries import Manager, Managers
from edgekube.api.managed_fields.field_schema import DEDUCED, BuiltInSchemas, FieldSchema, of_schema
from edgekube.api.patch.tree import set_or_remove
from edgekube.api.resource import AnyResource, Durability
from edgekube.api.schema import Schemas
from edgekube.apiserver.registry.versions import Convert, VersionRegistry
from edgekube.lib.json_types import JsonObject

RESET_ENTRIES: list[JsonObject] = [{}]
"""The managedFields value with which a client clears all field managers."""
MAIN_RESOURCE_RESET_FIELDS = frozenset({"f:status"})
STATUS_RESET_FIELDS = frozenset({"f:spec", "f:data"})


class FieldManager:
    """Maintains the managed fields of all objects that are stored on disk."""

    def __init__(self, schemas: Schemas, versions: VersionRegistry | None = None) -> None:
        self._schemas = schemas
        self._versions = versions or VersionRegistry({})
        self._built_in = BuiltInSchemas(schemas.definition)
        self._field_schemas: dict[tuple[str, str], tuple[object, FieldSchema]] = {}

    def field_schema_of(self, resource: AnyResource) -> FieldSchema:
        """Return the schema that server-side apply uses to track field ownership for a kind."""
        key = (resource.api_version, resource.kind)
        cached = self._field_schemas.get(key)
        if cached is None or cached[0] is not resource.custom:
            cached = self._field_schemas[key] = (resource.custom, self._new_schema(resource))
        return cached[1]

    def _new_schema(self, resource: AnyResource) -> FieldSchema:
        if resource.custom is not None:
            metadata = self._built_in.of("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
            return of_schema(resource.custom.schema, metadata)
        name = self._schemas.definition_of(resource.api_version, resource.kind)
        return DEDUCED if name is None else self._built_in.of(name)

    def record_update(
        self,
        resource: AnyResource,
        new: JsonObject,
        old: JsonObject | None,
        *,
        manager: str,
        subresource: str,
        now: str,
        sent: bytes | None = None,
    ) -> None:
        """Set the managed fields of `new` after a create or an update.

        Args:
            new: The object to store, which is changed in place.
            old: The stored object, or None for a create.
            manager: The name of the field manager that made the write.
            now: The timestamp for the manager's entry.
            sent: The JSON of `new` before admission. Fields that admission added get no manager.
        """
        meta = new["metadata"]
        if resource.durability is Durability.VOLATILE:
            # Volatile objects such as Events are short-lived, and clients do not apply them.
            meta.pop("managedFields", None)
            return
        writer = Manager(managed_fields.UPDATE, manager, resource.api_version, subresource)
        owners = self._owners(new, old or {})
        managers = managed_fields.updated(
            owners,
            _without_managed_fields(old or {}),
            _without_managed_fields(msgspec.json.decode(sent) if sent else new),
            field_schema=self.field_schema_of(resource),
            writer=writer,
            now=now,
            ignored=reset_fields(resource, subresource),
        )
        set_managed_fields(new, managers)

    def owned_in_other_version(self, resource: AnyResource, owned: JsonObject | None, version: str) -> bool:
        """Return True if updating an object's managedFields involves more than one API version.

        Args:
            owned: The stored object, or None if it does not exist.
            version: The apiVersion that the write request uses.
        """
        if self._versions.served_versions(resource) is None:
            return False
        entries = ((owned or {}).get("metadata") or {}).get("managedFields") or ()
        return version != resource.api_version or any(entry.get("apiVersion") != version for entry in entries)

    def forms(self, resource: AnyResource) -> versioned_entries.Forms:
        """Return the server-side apply schema and the conversion function for each API version.

        The result is keyed by apiVersion.
        """
        views = self._versions.served_versions(resource) or {}
        forms = {version: self._form(view.resource, view.convert) for version, view in views.items()}
        for view in views.values():
            for other in (view.storage, *view.unserved):
                forms.setdefault(other.api_version, self._form(other, view.convert))
        return forms

    def _form(self, resource: AnyResource, convert: Convert) -> versioned_entries.VersionedSchema:
        async def converted(tree: JsonObject) -> JsonObject:
            return (await convert([tree], resource.api_version))[0]

        return versioned_entries.VersionedSchema(self.field_schema_of(resource), converted)

    async def update_across_versions(
        self,
        resource: AnyResource,
        new: JsonObject,
        old: JsonObject | None,
        *,
        manager: str,
        version: str,
        subresource: str,
        now: str,
        sent: bytes | None = None,
    ) -> None:
        """Update the managedFields of `new` after a write that involves several API versions.

        The objects are converted between those versions as needed.

        Args:
            resource: The resource in the version that `new` and `old` use.
            version: The apiVersion that the write request uses.
        """
        if resource.durability is Durability.VOLATILE:
            new["metadata"].pop("managedFields", None)
            return
        managers = await versioned_entries.updated(
            self._owners(new, old or {}),
            _without_managed_fields(old or {}),
            _without_managed_fields(msgspec.json.decode(sent) if sent else new),
            forms=self.forms(resource),
            writer=Manager(managed_fields.UPDATE, manager, version, subresource),
            now=now,
            ignored=reset_fields(resource, subresource),
        )
        set_managed_fields(new, managers)

    @staticmethod
    def _owners(new: JsonObject, old: JsonObject) -> Managers:
        """Return the field managers that an object has before this write is recorded.

        If the client sent its own valid managedFields, they replace the stored ones.
        """
        before = (old.get("metadata") or {}).get("managedFields") or []
        sent = new["metadata"].get("managedFields")
        if sent == RESET_ENTRIES:
            return {}
        if sent and sent != before:
            try:
                return managed_fields.decode(sent)
            except managed_fields.InvalidManagedFields:
                pass
        # The server wrote these entries, so they need no validation.
        return decode_managers(before, known=True)


def reset_fields(resource: AnyResource, subresource: str) -> Container[str]:
    """Return the top-level fields of an object that a write to `subresource` cannot change.

    Kubernetes calls them reset fields.
    """
    if subresource == "status":
        return STATUS_RESET_FIELDS
    return MAIN_RESOURCE_RESET_FIELDS if "status" in resource.subresources else ()


def decode_managers(entries: Sequence[JsonObject], *, known: bool = False) -> Managers:
    """Decode managedFields entries. Return an empty dict if the entries are invalid.

    Args:
        known: True if the API server itself wrote the entries, in which case validation is skipped.
    """
    try:
        return managed_fields.decode(entries, known=known)
    except managed_fields.InvalidManagedFields:
        return {}


def set_managed_fields(tree: JsonObject, managers: Managers) -> None:
    """Write the field managers to an object's metadata.managedFields."""
    entries = managed_fields.encode(managers)
    set_or_remove(tree["metadata"], "managedFields", entries)


def _without_managed_fields(tree: JsonObject) -> JsonObject:
    """Return an object without metadata.managedFields, a field that no manager owns."""
    meta = tree.get("metadata")
    if not meta or "managedFields" not in meta:
        return tree
    return {**tree, "metadata": {name: value for name, value in meta.items() if name != "managedFields"}}

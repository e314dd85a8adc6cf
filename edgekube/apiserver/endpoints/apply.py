"""Implements server-side apply, a PATCH with the content type application/apply-patch+yaml (KEP-555)."""

from collections.abc import Awaitable, Callable

from edgekube.api.errors import BadRequest, Cause, Conflict, MethodNotAllowed, NotFound
from edgekube.api.helpers import last_applied
from edgekube.api.managed_fields import entries as managed_fields
from edgekube.api.managed_fields import field_sets, versioned_entries
from edgekube.api.managed_fields.compare import SchemaMismatch, unchanged_paths
from edgekube.api.managed_fields.custom_types import check_types
from edgekube.api.resource import AnyResource, Durability
from edgekube.api.validation.common.metadata import ANNOTATIONS_LIMIT
from edgekube.apiserver.base.codec import check_kind, from_json, from_yaml
from edgekube.apiserver.base.request import Response, truthy
from edgekube.apiserver.endpoints.request_context import RequestContext, answer
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.field_manager import decode_managers, reset_fields, set_managed_fields
from edgekube.apiserver.registry.subresource_strategy import WHOLE_OBJECT, SubresourceStrategy
from edgekube.lib.clock import format_time
from edgekube.lib.json_types import JsonObject

APPLY_PATCH = "application/apply-patch+yaml"


async def apply(context: RequestContext, *, strategy: SubresourceStrategy = WHOLE_OBJECT) -> Response:
    """Handle server-side apply by merging the request body into the object, or creating it.

    Raises:
        Conflict: Another field manager owns a changed field, and the request does not set `force`.
    """
    resource = context.view.resource if context.view else context.target.resource
    update = apply_update(
        context, config := await configuration(context, resource.api_version, resource.kind)
    )
    write = context.action()
    write.applied = True
    try:
        return answer(await context.services.registry.guaranteed_update(write, update, strategy=strategy))
    except NotFound:
        if strategy is not WHOLE_OBJECT:
            raise
    if config["metadata"].get("uid"):
        raise errors.conflict(
            context.target.resource,
            context.target.name,
            "uid mismatch: the applied configuration has a UID, but the object does not exist",
        )
    context.authorize_creation()
    if "create" not in context.target.resource.verbs:
        raise MethodNotAllowed("the server does not allow this method on the requested resource")
    return answer(await context.services.registry.create(write, await update({})))


def apply_update(
    context: RequestContext, config: JsonObject
) -> Callable[[JsonObject], Awaitable[JsonObject]]:
    """Return a function that merges `config` into a stored object with server-side apply.

    Raises:
        Invalid: The request has no fieldManager.
    """
    manager = context.query.get("fieldManager", "")
    query = context.query
    if not manager:
        cause = Cause("FieldValueRequired", "Required value: is required for apply patch", "fieldManager")
        raise errors.invalid("PatchOptions", "meta.k8s.io", "", [cause])
    return _ApplyPatch(context, config, manager=manager, force=truthy(query.get("force"))).of


async def configuration(context: RequestContext, api_version: str, kind: str) -> JsonObject:
    """Decode the object in the body of a server-side apply request.

    Args:
        api_version: The apiVersion that the body must have, such as "apps/v1".
        kind: The kind that the body must have.

    Raises:
        BadRequest: The body is malformed, or does not have the given apiVersion and kind.
    """
    target = context.target
    config = await context.offload.run(from_yaml, context.request.body)
    if not isinstance(config, dict):
        raise BadRequest("error decoding YAML: the body is not an object")
    if not config.get("apiVersion") or not config.get("kind"):
        raise BadRequest("Object 'Kind' is missing: apiVersion and kind must be set")
    check_kind(config, api_version, kind)
    context.services.codec.report(config, context.query.get("fieldValidation", ""), context.warnings)
    meta = config.setdefault("metadata", {})
    if not isinstance(meta, dict):
        raise BadRequest("metadata: must be an object")
    if meta.get("managedFields") is not None:
        raise BadRequest("metadata.managedFields must be nil")
    if meta.setdefault("name", target.name) != target.name:
        raise errors.wrong_name(str(meta["name"]), target.name)
    return config


class _ApplyPatch:
    """Merges the body of one server-side apply request into the current object."""

    def __init__(self, context: RequestContext, config: JsonObject, *, manager: str, force: bool) -> None:
        self._context = context
        self._config = config
        self._manager = manager
        self._force = force

    async def of(self, live: JsonObject) -> JsonObject:
        """Return the object to store after merging the server-side apply configuration into `live`.

        `live` is the current object, or {} if the object does not exist yet.
        """
        view = self._context.built_in_view
        if view is None:
            return await self._applied(live)
        return await view.to_storage(await self._applied(await view.to_served(live) if live else live))

    async def _applied(self, live: JsonObject) -> JsonObject:
        context = self._context
        resource = context.view.resource if context.view else context.target.resource
        run = context.offload.run
        before = await run(decode_managers, (live.get("metadata") or {}).get("managedFields") or [])
        unmanaged = (
            {**live, "metadata": {k: v for k, v in live["metadata"].items() if k != "managedFields"}}
            if live
            else {}
        )
        untracked = resource.durability is Durability.VOLATILE
        try:
            result = await self._merged(resource, before, unmanaged, force=self._force or untracked)
        except managed_fields.Conflicts as error:
            if self._manager != last_applied.FIELD_MANAGER or not await run(
                self._is_client_side_upgrade, resource, unmanaged, error
            ):
                raise await run(_conflict, error) from error
            result = await self._merged(resource, before, unmanaged, force=True)
        tree = {**result.tree, "metadata": dict(result.tree["metadata"])}
        if self._manager == last_applied.FIELD_MANAGER:
            tree = await run(last_applied.refresh_annotation, tree, self._config, max_bytes=ANNOTATIONS_LIMIT)
        await run(set_managed_fields, tree, {} if untracked else result.managers)
        return tree

    async def _merged(
        self, resource: AnyResource, before: managed_fields.Managers, unmanaged: JsonObject, *, force: bool
    ) -> managed_fields.ApplyResult:
        registry = self._context.services.registry
        target = self._context.target
        applier = managed_fields.manager(
            managed_fields.APPLY, self._manager, resource.api_version, target.subresource
        )
        now = format_time(registry.now())
        ignored_fields = reset_fields(resource, target.subresource)
        try:
            if resource.custom:
                await self._context.offload.run(check_types, self._config, resource.custom.schema)
            if any(owned.api_version != resource.api_version for owned in before.values()) and (
                forms := registry.fields.forms(target.resource)
            ):
                return await versioned_entries.applied(
                    before,
                    unmanaged,
                    self._config,
                    forms=forms,
                    writer=applier,
                    version=resource.api_version,
                    now=now,
                    force=force,
                    ignored=ignored_fields,
                )
            return await self._context.offload.run(
                managed_fields.applied,
                before,
                unmanaged,
                self._config,
                field_schema=registry.fields.field_schema_of(resource),
                writer=applier,
                version=resource.api_version,
                now=now,
                force=force,
                ignored=ignored_fields,
            )
        except SchemaMismatch as error:
            name = f"{target.namespace}/{target.name}; {resource.api_version}, Kind={resource.kind}"
            raise BadRequest(f"failed to create typed patch object ({name}): {error}") from error

    def _is_client_side_upgrade(
        self, resource: AnyResource, unmanaged: JsonObject, error: managed_fields.Conflicts
    ) -> bool:
        """Return True if every conflicting field still has the value from the last client-side apply.

        Those values are read from kubectl's last-applied-configuration annotation.
        """
        text = (unmanaged["metadata"].get("annotations") or {}).get(last_applied.ANNOTATION)
        if not text:
            return False
        try:
            last = from_json(text.encode())
        except BadRequest:
            return False
        field_schema = self._context.services.registry.fields.field_schema_of(resource)
        same = unchanged_paths(last, unmanaged, field_schema) if isinstance(last, dict) else set()
        return all(conflict.path in same for conflict in error.found)


def _conflict(error: managed_fields.Conflicts) -> Conflict:
    causes = [
        Cause(
            "FieldManagerConflict",
            f"conflict with {_describe_manager(conflict)}",
            field_sets.text(conflict.path),
        )
        for conflict in error.found
    ]
    if len(error.found) == 1:
        conflict = error.found[0]
        text = (
            f"Apply failed with 1 conflict: conflict with {_describe_manager(conflict)}: "
            f"{field_sets.text(conflict.path)}"
        )
    else:
        by_manager: dict[str, list[str]] = {}
        for conflict in error.found:
            by_manager.setdefault(_describe_manager(conflict), []).append(
                f"- {field_sets.text(conflict.path)}"
            )
        sections = [
            f"conflicts with {who}:\n" + "\n".join(paths) for who, paths in sorted(by_manager.items())
        ]
        text = f"Apply failed with {len(error.found)} conflicts: " + "\n".join(sections)
    return Conflict(text, causes=causes)


def _describe_manager(conflict: managed_fields.Conflict) -> str:
    manager = conflict.manager
    text = f'"{manager.name}"'
    if manager.subresource:
        text += f' with subresource "{manager.subresource}"'
    if manager.operation == managed_fields.UPDATE:
        text += f" using {manager.api_version}"
    return text

"""Server-side apply: PATCH with application/apply-patch+yaml (KEP-555)."""

from collections.abc import Awaitable, Callable

from edgekube.api import managed_fields
from edgekube.api.errors import BadRequest, Cause, Conflict, NotFound
from edgekube.api.helpers import last_applied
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


async def apply(context: RequestContext, *, part: SubresourceStrategy = WHOLE_OBJECT) -> Response:
    """Merge a configuration into the object, or create it; raises Conflict without `force`."""
    row = context.view.row if context.view else context.target.row
    update = apply_update(context, config := await configuration(context, row.api_version, row.kind))
    action = context.action()
    action.applied = True
    try:
        return answer(await context.services.registry.guaranteed_update(action, update, part=part))
    except NotFound:
        if part is not WHOLE_OBJECT:
            raise
    if config["metadata"].get("uid"):
        raise errors.conflict(
            context.target.row, context.target.name, "uid mismatch: the object is not there"
        )
    context.authorize_creation()
    return answer(await context.services.registry.create(action, await update({})))


def apply_update(
    context: RequestContext, config: JsonObject
) -> Callable[[JsonObject], Awaitable[JsonObject]]:
    """Return what makes of a live object the one with `config` applied; raises Invalid."""
    manager = context.query.get("fieldManager", "")
    query = context.query
    if not manager:
        cause = Cause("FieldValueRequired", "Required value: is required for apply patch", "fieldManager")
        raise errors.invalid("PatchOptions", "meta.k8s.io", "", [cause])
    return _ApplyPatch(context, config, manager=manager, force=truthy(query.get("force"))).of


async def configuration(context: RequestContext, api_version: str, kind: str) -> JsonObject:
    """Read the request's configuration, which must be of that kind; raises BadRequest."""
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
    """The change of a live object that applies a configuration."""

    def __init__(self, context: RequestContext, config: JsonObject, *, manager: str, force: bool) -> None:
        self._context = context
        self._config = config
        self._manager = manager
        self._force = force

    async def of(self, live: JsonObject) -> JsonObject:
        """Return the object to store."""
        view = self._context.view
        if view is None:
            return await self._applied(live)
        return await view.stored(await self._applied(await view.shown(live) if live else live))

    async def _applied(self, live: JsonObject) -> JsonObject:
        context = self._context
        row = context.view.row if context.view else context.target.row
        run = context.offload.run
        before = await run(decode_managers, (live.get("metadata") or {}).get("managedFields") or [])
        bare = (
            {**live, "metadata": {k: v for k, v in live["metadata"].items() if k != "managedFields"}}
            if live
            else {}
        )
        untracked = row.durability is Durability.VOLATILE
        try:
            found = await self._merged(row, before, bare, force=self._force or untracked)
        except managed_fields.Conflicts as error:
            if self._manager != last_applied.FIELD_MANAGER or not await run(
                self._wrote_before, row, bare, error
            ):
                raise await run(_conflict, error) from error
            found = await self._merged(row, before, bare, force=True)
        tree = {**found.tree, "metadata": dict(found.tree["metadata"])}
        if self._manager == last_applied.FIELD_MANAGER:
            tree = await run(last_applied.refresh_annotation, tree, self._config, max_bytes=ANNOTATIONS_LIMIT)
        await run(set_managed_fields, tree, {} if untracked else found.managers)
        return tree

    async def _merged(
        self, row: AnyResource, before: managed_fields.Managers, bare: JsonObject, *, force: bool
    ) -> managed_fields.ApplyResult:
        registry = self._context.services.registry
        target = self._context.target
        who = managed_fields.manager(managed_fields.APPLY, self._manager, row.api_version, target.subresource)
        now = format_time(registry.now())
        untouched = reset_fields(row, target.subresource)
        try:
            if any(owned.api_version != row.api_version for owned in before.values()) and (
                forms := registry.fields.forms(target.row)
            ):
                return await managed_fields.versioned_entries.applied(
                    before,
                    bare,
                    self._config,
                    forms=forms,
                    who=who,
                    version=row.api_version,
                    now=now,
                    force=force,
                    ignored=untouched,
                )
            return await self._context.offload.run(
                managed_fields.applied,
                before,
                bare,
                self._config,
                field_schema=registry.fields.field_schema_of(row),
                who=who,
                version=row.api_version,
                now=now,
                force=force,
                ignored=untouched,
            )
        except managed_fields.SchemaMismatch as error:
            name = f"{target.namespace}/{target.name}; {row.api_version}, Kind={row.kind}"
            raise BadRequest(f"failed to create typed patch object ({name}): {error}") from error

    def _wrote_before(self, row: AnyResource, bare: JsonObject, error: managed_fields.Conflicts) -> bool:
        """Whether all conflicts are with kubectl's earlier client-side apply of the same values."""
        text = (bare["metadata"].get("annotations") or {}).get(last_applied.ANNOTATION)
        if not text:
            return False
        try:
            last = from_json(text.encode())
        except BadRequest:
            return False
        field_schema = self._context.services.registry.fields.field_schema_of(row)
        same = managed_fields.unchanged(last, bare, field_schema) if isinstance(last, dict) else set()
        return all(conflict.path in same for conflict in error.found)


def _conflict(error: managed_fields.Conflicts) -> Conflict:
    causes = [
        Cause("FieldManagerConflict", f"conflict with {_who(one)}", managed_fields.text(one.path))
        for one in error.found
    ]
    if len(error.found) == 1:
        one = error.found[0]
        text = f"Apply failed with 1 conflict: conflict with {_who(one)}: {managed_fields.text(one.path)}"
    else:
        by_manager: dict[str, list[str]] = {}
        for one in error.found:
            by_manager.setdefault(_who(one), []).append(f"- {managed_fields.text(one.path)}")
        told = [f"conflicts with {who}:\n" + "\n".join(paths) for who, paths in sorted(by_manager.items())]
        text = f"Apply failed with {len(error.found)} conflicts: " + "\n".join(told)
    return Conflict(text, causes=causes)


def _who(conflict: managed_fields.Conflict) -> str:
    manager = conflict.manager
    text = f'"{manager.name}"'
    if manager.subresource:
        text += f' with subresource "{manager.subresource}"'
    if manager.operation == managed_fields.UPDATE:
        text += f" using {manager.api_version}"
    return text

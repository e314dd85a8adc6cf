"""Implements the standard API verbs that all resources share."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from edgekube.api import patch
from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.errors import BadRequest, Cause, MethodNotAllowed, UnsupportedMediaType
from edgekube.api.field_errors import format_value
from edgekube.api.resource import Key
from edgekube.apiserver.base.body_limits import check_tree
from edgekube.apiserver.base.codec import DecodingError, from_json
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints import apply, rollback_warnings
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler, answer, success
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.deletion import DeleteOptions, options_from
from edgekube.apiserver.registry.strategy import strategy_of
from edgekube.apiserver.registry.subresource_strategy import WHOLE_OBJECT, SubresourceStrategy
from edgekube.lib.json_types import JsonObject
from edgekube.lib.time_budget import TimeBudget

PATCH_TYPES = (
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    apply.APPLY_PATCH,
)


async def get(context: RequestContext) -> Response:
    """Return one object, at least as recent as the requested resourceVersion."""
    if "resourceVersion" in context.query:
        await context.services.list_watch.check_version(context.target, context.query)
    return Response(body=await context.services.registry.get(context.target))


async def list_(context: RequestContext) -> Response:
    """List the objects of a collection."""
    target = context.target
    response = await context.services.list_watch.list(
        target, context.query, reports_quarantine=context.request.is_in_process
    )
    # With a field selector, the user may be allowed to list only some of the objects.
    if not context.query.get("fieldSelector") and not target.name:
        keys = await context.services.registry.storage.quarantined(target.resource, target.namespace)
        context.warnings += [
            quarantined_error(target.resource, key).message for key in keys[: errors.MAX_WARNINGS]
        ]
    return response


async def watch(context: RequestContext) -> Response:
    """Watch the objects of a collection."""
    if rollback_warnings.is_watching_one_workload(context):
        return Response(events=await rollback_warnings.watch_with_warning(context))
    events = await context.services.list_watch.watch(
        context.target, context.query, expires=context.request.user.expires
    )
    return Response(events=events)


async def create(context: RequestContext) -> Response:
    """Create an object."""
    if context.target.name:
        raise MethodNotAllowed("the server does not allow this method on the requested resource")
    return answer(await context.services.registry.create(context.action(), context.tree()))


async def update(context: RequestContext, *, strategy: SubresourceStrategy = WHOLE_OBJECT) -> Response:
    """Replace an object or one of its subresources."""
    return answer(
        await context.services.registry.update(
            context.action(), context.tree(), strategy=strategy, before_create=context.authorize_creation
        )
    )


async def patch_(context: RequestContext, *, strategy: SubresourceStrategy = WHOLE_OBJECT) -> Response:
    """Patch an object or one of its subresources."""
    if context.request.headers.get("content-type", "").partition(";")[0].strip() == apply.APPLY_PATCH:
        return await apply.apply(context, strategy=strategy)
    if "force" in context.query:
        cause = Cause("FieldValueForbidden", "Forbidden: may not be specified for non-apply patch", "force")
        raise errors.invalid("PatchOptions", "meta.k8s.io", "", [cause])

    run = context.offload.run
    resource = context.target.resource

    async def patch_stored(tree: JsonObject) -> JsonObject:
        return await run(apply_patch, context, tree, resource.api_version, resource.kind)

    async def patch_converted(tree: JsonObject) -> JsonObject:
        view = context.built_in_view
        assert view is not None
        patched = await run(
            apply_patch, context, await view.to_served(tree), view.resource.api_version, view.resource.kind
        )
        # Only a complete object of this version can be converted.
        validation = context.query.get("fieldValidation", "")
        normalized = await run(
            context.services.codec.normalize, patched, view.resource, validation, context.warnings
        )
        if normalized.missing:
            raise errors.invalid(
                view.resource.kind, view.resource.group, context.target.name, normalized.missing
            )
        return await view.to_storage(normalized.tree)

    update = patch_stored if context.built_in_view is None else patch_converted
    try:
        return answer(
            await context.services.registry.guaranteed_update(context.action(), update, strategy=strategy)
        )
    except DecodingError as error:
        body = context.request.body.decode(errors="replace")
        cause = Cause("FieldValueInvalid", f"Invalid value: {format_value(body)}: {error.why}", "patch")
        raise errors.invalid("", "", "", [cause]) from error


def apply_patch(context: RequestContext, tree: JsonObject, api_version: str, kind: str) -> JsonObject:
    """Apply the patch in the request to an object, and return the result.

    Args:
        tree: The object to patch, which has the given apiVersion and kind.

    Raises:
        BadRequest: The patch is malformed.
        UnsupportedMediaType: The patch type is unknown, or is not supported for this kind.
    """
    media = context.request.headers.get("content-type", "").partition(";")[0].strip()
    if media not in PATCH_TYPES or media == apply.APPLY_PATCH:
        raise _unsupported_patch_type(PATCH_TYPES)
    change = from_json(context.request.body)
    if media == PATCH_TYPES[0]:
        result = _require_object(patch.json_patch(tree, change))
        # JSON Patch operations can copy values and move them below long keys, so check the limits again.
        if any(each["op"] not in {"remove", "test"} for each in change):
            check_tree(result)
        # A small patch can produce a large object, which must not be processed on the event loop.
        context.offload.is_large |= any(each["op"] == "copy" for each in change)
        return result
    if not isinstance(change, dict):
        raise BadRequest("error decoding patch: a merge patch must be a JSON object")
    if media == PATCH_TYPES[1]:
        return _require_object(patch.merge_patch(tree, change))
    definition = context.services.codec.definition(api_version, kind)
    if definition is None:
        raise _unsupported_patch_type([one for one in PATCH_TYPES if one != media])
    patched = patch.strategic_patch(tree, change, context.services.codec.schemas.patch_meta(definition))
    # Kubernetes decodes the result into the Go type of the resource, regardless of its kind field.
    return {**_require_object(patched), "apiVersion": api_version, "kind": kind}


def _unsupported_patch_type(accepted: Sequence[str]) -> UnsupportedMediaType:
    return UnsupportedMediaType(
        "the body of the request was in an unknown format - "
        f"accepted media types include: {', '.join(accepted)}"
    )


def _require_object(tree: object) -> JsonObject:
    if not isinstance(tree, dict):
        raise BadRequest("error decoding patch: the result of applying the patch is not a JSON object")
    return tree


ORPHANED_PODS_WARNING = (
    "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background "
    "to remove them or set propagationPolicy=Orphan to suppress this warning"
)


async def delete(context: RequestContext) -> Response:
    """Delete an object."""
    outcome = await context.services.registry.delete(context.action(), delete_options(context))
    if not outcome.body:
        return success(context)
    if outcome.gone and not strategy_of(context.target.resource).returns_deleted:
        uid = msgspec.json.decode(outcome.body)["metadata"]["uid"]
        return success(context, uid=uid)
    return answer(outcome)


def delete_options(context: RequestContext) -> DeleteOptions:
    """Parse the DeleteOptions of a request, and apply the kind's default propagation policy."""
    tree: JsonObject = {}
    if context.request.body:
        sent = context.tree()
        if sent.get("kind", "DeleteOptions") != "DeleteOptions":
            raise BadRequest(f"the body of a delete request must be DeleteOptions, got {sent['kind']}")
        tree = context.services.codec.check(sent, "v1", "DeleteOptions", "Ignore", []).tree
    options = options_from(tree, context.query)
    resource = context.target.resource
    if options.propagation or not strategy_of(resource).orphans:
        return options
    if resource.group_resource == "jobs.batch":
        context.warnings.append(ORPHANED_PODS_WARNING)
    return replace(options, propagation="Orphan")


async def delete_collection(context: RequestContext) -> Response:
    """Delete the objects that match the selectors, and return them as a list."""
    target = context.target
    keys = await context.services.list_watch.keys(target, context.query)
    if not any(context.query.get(name) for name in ("labelSelector", "fieldSelector", "limit")):
        keys = [
            *keys,
            *await context.services.registry.storage.quarantined(target.resource, target.namespace),
        ]
    return await delete_each(context, keys)


async def delete_each(context: RequestContext, keys: Sequence[Key]) -> Response:
    """Delete the objects with the given keys, and return them as a list."""
    target = context.target
    options = delete_options(context)
    write = context.action()
    deleted = []
    budget = TimeBudget()
    for key in keys:
        # Deleting an object that is already terminating writes nothing, so it does not suspend.
        await budget.checkpoint()
        item_target = RequestTarget(target.resource, key.namespace, key.name)
        outcome = await context.services.registry.delete_if_exists(write, item_target, options)
        if outcome is not None and outcome.body:
            deleted.append(outcome.body)
    return list_of(target.resource, deleted)


VERBS: Mapping[str, VerbHandler] = {
    "get": get,
    "list": list_,
    "watch": watch,
    "create": create,
    "update": update,
    "patch": patch_,
    "delete": delete,
    "deletecollection": delete_collection,
}


def subresource_verbs(strategy: SubresourceStrategy) -> Mapping[str, VerbHandler]:
    """Return the verb handlers for a subresource such as `status`.

    Such a subresource returns the whole object, but a write to it changes only some of the fields.
    """
    return {
        "get": get,
        "update": partial(update, strategy=strategy),
        "patch": partial(patch_, strategy=strategy),
    }

"""Handlers of the verbs that every resource has, as a table."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from edgekube.api import patch
from edgekube.api.errors import BadRequest, Cause, MethodNotAllowed, UnsupportedMediaType
from edgekube.api.field_errors import shown
from edgekube.api.resource import Key
from edgekube.apiserver.base.body_limits import check_tree
from edgekube.apiserver.base.codec import DecodingError, from_json
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.cache.lists import list_of
from edgekube.apiserver.endpoints import apply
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
    """Read one object, at least as new as the resourceVersion asked for."""
    if "resourceVersion" in context.query:
        await context.services.list_watch.check_version(context.target, context.query)
    return Response(body=await context.services.registry.get(context.target))


async def list_(context: RequestContext) -> Response:
    """Read a collection."""
    return await context.services.list_watch.list(context.target, context.query)


async def watch(context: RequestContext) -> Response:
    """Follow a collection."""
    events = await context.services.list_watch.watch(context.target, context.query)
    return Response(events=events)


async def create(context: RequestContext) -> Response:
    """Create an object."""
    if context.target.name:
        raise MethodNotAllowed("the server does not allow this method on the requested resource")
    return answer(await context.services.registry.create(context.action(), context.tree()))


async def update(context: RequestContext, *, part: SubresourceStrategy = WHOLE_OBJECT) -> Response:
    """Replace an object, or a part of it."""
    return answer(
        await context.services.registry.update(
            context.action(), context.tree(), part=part, before_create=context.authorize_creation
        )
    )


async def patch_(context: RequestContext, *, part: SubresourceStrategy = WHOLE_OBJECT) -> Response:
    """Change an object, or a part of it."""
    if context.request.headers.get("content-type", "").partition(";")[0].strip() == apply.APPLY_PATCH:
        return await apply.apply(context, part=part)
    if "force" in context.query:
        cause = Cause("FieldValueForbidden", "Forbidden: may not be specified for non-apply patch", "force")
        raise errors.invalid("PatchOptions", "meta.k8s.io", "", [cause])

    run = context.offload.run
    row = context.target.row

    async def plain(tree: JsonObject) -> JsonObject:
        return await run(apply_patch, context, tree, row.api_version, row.kind)

    async def viewed(tree: JsonObject) -> JsonObject:
        view = context.view
        assert view is not None
        form = await run(apply_patch, context, await view.shown(tree), view.row.api_version, view.row.kind)
        # Only what is a whole object of this version can be converted.
        validation = context.query.get("fieldValidation", "")
        found = await run(context.services.codec.normalise, form, view.row, validation, context.warnings)
        if found.missing:
            raise errors.invalid(view.row.kind, view.row.group, context.target.name, found.missing)
        return await view.stored(found.tree)

    update = plain if context.view is None else viewed
    try:
        return answer(await context.services.registry.guaranteed_update(context.action(), update, part=part))
    except DecodingError as error:
        sent = context.request.body.decode(errors="replace")
        cause = Cause("FieldValueInvalid", f"Invalid value: {shown(sent)}: {error.why}", "patch")
        raise errors.invalid("", "", "", [cause]) from error


def apply_patch(context: RequestContext, tree: JsonObject, api_version: str, kind: str) -> JsonObject:
    """Return `tree`, an object of that kind, with the request's patch applied."""
    media = context.request.headers.get("content-type", "").partition(";")[0].strip()
    if media not in PATCH_TYPES or media == apply.APPLY_PATCH:
        raise _unaccepted(PATCH_TYPES)
    change = from_json(context.request.body)
    if media == PATCH_TYPES[0]:
        result = _object(patch.json_patch(tree, change))
        # Operations copy values, and put them below long keys.
        if any(each["op"] not in {"remove", "test"} for each in change):
            check_tree(result)
        return result
    if not isinstance(change, dict):
        raise BadRequest("error decoding patch: a patch of this type is an object")
    if media == PATCH_TYPES[1]:
        return _object(patch.merge_patch(tree, change))
    definition = context.services.codec.definition(api_version, kind)
    if definition is None:
        raise _unaccepted([one for one in PATCH_TYPES if one != media])
    patched = patch.strategic_patch(tree, change, context.services.codec.schemas.patch_meta(definition))
    # Kubernetes reads the result into the resource's Go type, whatever kind it names.
    return {**_object(patched), "apiVersion": api_version, "kind": kind}


def _unaccepted(accepted: Sequence[str]) -> UnsupportedMediaType:
    return UnsupportedMediaType(
        f"the body of the request was in an unknown format - accepted media types include: {', '.join(accepted)}"
    )


def _object(tree: object) -> JsonObject:
    if not isinstance(tree, dict):
        raise BadRequest("error decoding patch: the result is not an object")
    return tree


KEPT_PODS = (
    "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them "
    "or set propagationPolicy=Orphan to suppress this warning"
)


async def delete(context: RequestContext) -> Response:
    """Delete an object."""
    outcome = await context.services.registry.delete(context.action(), delete_options(context))
    if outcome.gone and not strategy_of(context.target.row).returns_deleted:
        uid = msgspec.json.decode(outcome.body)["metadata"]["uid"]
        return success(context, uid=uid)
    return answer(outcome)


def delete_options(context: RequestContext) -> DeleteOptions:
    """Read the request's options from body and query."""
    tree: JsonObject = {}
    if context.request.body:
        sent = context.tree()
        if sent.get("kind", "DeleteOptions") != "DeleteOptions":
            raise BadRequest(f"the body of a deletion holds DeleteOptions, not a {sent['kind']}")
        tree = context.services.codec.check(sent, "v1", "DeleteOptions", "Ignore", []).tree
    options = options_from(tree, context.query)
    row = context.target.row
    if options.propagation or not strategy_of(row).orphans:
        return options
    if row.group_resource == "jobs.batch":
        context.warnings.append(KEPT_PODS)
    return replace(options, propagation="Orphan")


async def delete_collection(context: RequestContext) -> Response:
    """Delete what the selectors choose; answers with what was deleted."""
    return await delete_each(context, await context.services.list_watch.keys(context.target, context.query))


async def delete_each(context: RequestContext, keys: Sequence[Key]) -> Response:
    """Delete objects of the request's resource; answers with what was deleted."""
    target = context.target
    options = delete_options(context)
    action = context.action()
    gone = []
    budget = TimeBudget()
    for key in keys:
        # Deleting an object that is already terminating writes nothing, so it does not suspend.
        await budget.checkpoint()
        one = RequestTarget(target.row, key.namespace, key.name)
        outcome = await context.services.registry.delete_if_exists(action, one, options)
        if outcome is not None:
            gone.append(outcome.body)
    return list_of(target.row, gone)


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


def subresource_verbs(part: SubresourceStrategy) -> Mapping[str, VerbHandler]:
    """Return the verbs of a subresource that shows the whole object and changes one part."""
    return {"get": get, "update": partial(update, part=part), "patch": partial(patch_, part=part)}

"""Implements the scale subresource (autoscaling/v1 Scale) for every resource that has replicas."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from edgekube.api.custom_resources import ScalePaths
from edgekube.api.errors import InternalError
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.label_selector_text import selector_text
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.endpoints import apply, verbs
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler, check_body
from edgekube.apiserver.registry.errors import wrong_name
from edgekube.lib.json_types import JsonObject

SCALE_KIND = ("autoscaling/v1", "Scale")
WORKLOAD_PATHS = ScalePaths(("spec", "replicas"), ("status", "replicas"), ("spec", "selector"))
NAMES = ("name", "namespace", "uid", "creationTimestamp")


def scale_paths_of(resource: AnyResource) -> ScalePaths:
    """Return the paths of the desired replicas, current replicas and selector of a resource."""
    return resource.custom.scale if resource.custom is not None and resource.custom.scale else WORKLOAD_PATHS


def scale_of(resource: AnyResource, obj: JsonObject, version: str) -> JsonObject:
    """Build the Scale for an object.

    Args:
        version: The resourceVersion of the object.
    """
    paths = scale_paths_of(resource)
    fields = obj["metadata"]
    desired = _get_path(obj, paths.spec)
    selector = _selector(_get_path(obj, paths.selector))
    return {
        "kind": SCALE_KIND[1],
        "apiVersion": SCALE_KIND[0],
        "metadata": {**{name: fields[name] for name in NAMES if name in fields}, "resourceVersion": version},
        "spec": {"replicas": desired} if desired else {},
        "status": {
            "replicas": _get_path(obj, paths.status) or 0,
            **({"selector": selector} if selector else {}),
        },
    }


def _selector(selector: Any) -> str:
    """Format a selector as text. It may be a LabelSelector, a plain label map or already text."""
    if not isinstance(selector, dict):
        return selector or ""
    plain = not selector.keys() & {"matchLabels", "matchExpressions"}
    return selector_text({"matchLabels": selector} if plain else selector)


def _get_path(tree: Any, path: tuple[str, ...]) -> Any:
    for step in path:
        tree = tree.get(step) if isinstance(tree, dict) else None
    return tree if path else None


async def get(context: RequestContext) -> Response:
    """Return the Scale of the target object."""
    return await _respond(context, await context.services.registry.get(context.target))


async def _respond(context: RequestContext, stored: bytes) -> Response:
    obj = msgspec.json.decode(await context.view.body(stored) if context.view else stored)
    path = scale_paths_of(context.target.resource).spec
    if context.verb == "get" and context.target.resource.custom and _get_path(obj, path) is None:
        # An autoscaler would read a missing value as zero replicas.
        raise InternalError(
            f'Internal error occurred: the spec replicas field ".{".".join(path)}" does not exist'
        )
    scale = scale_of(context.target.resource, obj, obj["metadata"]["resourceVersion"])
    return Response(body=msgspec.json.encode(scale))


async def _update_scale(context: RequestContext, update: Callable[[JsonObject], JsonObject]) -> Response:
    resource = context.target.resource

    async def scaled(tree: JsonObject) -> JsonObject:
        version = tree["metadata"]["resourceVersion"]
        scale = await context.offload.run(
            lambda: check_body(context, update(scale_of(resource, tree, version)), *SCALE_KIND)
        )
        name = (scale.get("metadata") or {}).get("name", "")
        if name != context.target.name:
            raise wrong_name(name, context.target.name)
        scale = await context.review(scale, SCALE_KIND, verb="update", old=scale_of(resource, tree, version))
        tree["metadata"]["resourceVersion"] = (scale.get("metadata") or {}).get("resourceVersion", version)
        tree["metadata"]["uid"] = (scale.get("metadata") or {}).get("uid", tree["metadata"]["uid"])
        _set_path(tree, scale_paths_of(resource).spec, (scale.get("spec") or {}).get("replicas", 0))
        return tree

    write = context.action()
    write.reviewed = True
    outcome = await context.services.registry.guaranteed_update(write, scaled)
    return await _respond(context, outcome.body)


async def update(context: RequestContext) -> Response:
    """Set the replicas of the target object from the Scale in the request."""
    body = context.tree()
    return await _update_scale(context, lambda _scale: body)


async def patch(context: RequestContext) -> Response:
    """Patch the Scale of the target object, including with server-side apply."""
    if context.request.headers.get("content-type", "").partition(";")[0].strip() == apply.APPLY_PATCH:
        return await _apply(context)
    return await _update_scale(context, lambda scale: verbs.apply_patch(context, scale, *SCALE_KIND))


async def _apply(context: RequestContext) -> Response:
    """Apply the replicas of a Scale to the scaled object with server-side apply (KEP-555)."""
    resource = context.target.resource
    config = await apply.configuration(context, *SCALE_KIND)
    await context.offload.run(check_body, context, dict(config), *SCALE_KIND)
    meta = {
        name: value
        for name, value in config["metadata"].items()
        if name in {"name", "resourceVersion", "uid"}
    }
    parent: JsonObject = {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": meta}
    if "replicas" in (config.get("spec") or {}):
        _set_path(parent, scale_paths_of(resource).spec, config["spec"]["replicas"])
    update = apply.apply_update(context, parent)

    async def scaled(tree: JsonObject) -> JsonObject:
        version = tree["metadata"]["resourceVersion"]
        new = await update(tree)
        scale = await context.review(
            scale_of(resource, new, version), SCALE_KIND, verb="update", old=scale_of(resource, tree, version)
        )
        _set_path(new, scale_paths_of(resource).spec, (scale.get("spec") or {}).get("replicas", 0))
        return new

    write = context.action()
    write.applied = write.reviewed = True
    outcome = await context.services.registry.guaranteed_update(write, scaled)
    return await _respond(context, outcome.body)


def _set_path(tree: JsonObject, path: tuple[str, ...], value: Any) -> None:
    *parents, last = path
    for step in parents:
        tree[step] = dict(tree.get(step) or {})
        tree = tree[step]
    tree[last] = value


VERBS: Mapping[str, VerbHandler] = {"get": get, "update": update, "patch": patch}

"""The scale subresource: `autoscaling/v1 Scale` of anything that has replicas."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from edgekube.api.custom_resources import ScalePaths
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


def scale_paths_of(row: AnyResource) -> ScalePaths:
    """Return where a kind's numbers are."""
    return row.custom.scale if row.custom is not None and row.custom.scale else WORKLOAD_PATHS


def scale_of(row: AnyResource, obj: JsonObject, version: str) -> JsonObject:
    """Return an object's scale."""
    places = scale_paths_of(row)
    fields = obj["metadata"]
    wanted = _at(obj, places.spec)
    selector = _selector(_at(obj, places.selector))
    return {
        "kind": SCALE_KIND[1],
        "apiVersion": SCALE_KIND[0],
        "metadata": {**{name: fields[name] for name in NAMES if name in fields}, "resourceVersion": version},
        "spec": {"replicas": wanted} if wanted else {},
        "status": {"replicas": _at(obj, places.status) or 0, **({"selector": selector} if selector else {})},
    }


def _selector(found: Any) -> str:
    """Return a selector as text: a LabelSelector, the plain map of a ReplicationController, or text already."""
    if not isinstance(found, dict):
        return found or ""
    plain = not found.keys() & {"matchLabels", "matchExpressions"}
    return selector_text({"matchLabels": found} if plain else found)


def _at(tree: Any, path: tuple[str, ...]) -> Any:
    for step in path:
        tree = tree.get(step) if isinstance(tree, dict) else None
    return tree if path else None


async def get(context: RequestContext) -> Response:
    """Read the scale."""
    stored = await context.services.registry.stored(context.target)
    scale = scale_of(context.target.row, stored.tree(), str(stored.revision))
    return Response(body=msgspec.json.encode(scale))


async def _set(context: RequestContext, update: Callable[[JsonObject], JsonObject]) -> Response:
    row = context.target.row

    async def scaled(tree: JsonObject) -> JsonObject:
        version = tree["metadata"]["resourceVersion"]
        scale = await context.offload.run(
            lambda: check_body(context, update(scale_of(row, tree, version)), *SCALE_KIND)
        )
        name = (scale.get("metadata") or {}).get("name") or context.target.name
        if name != context.target.name:
            raise wrong_name(name, context.target.name)
        scale = await context.review(scale, SCALE_KIND, verb="update", old=scale_of(row, tree, version))
        tree["metadata"]["resourceVersion"] = (scale.get("metadata") or {}).get("resourceVersion", version)
        tree["metadata"]["uid"] = (scale.get("metadata") or {}).get("uid", tree["metadata"]["uid"])
        _put(tree, scale_paths_of(row).spec, (scale.get("spec") or {}).get("replicas", 0))
        return tree

    action = context.action()
    action.reviewed = True
    outcome = await context.services.registry.guaranteed_update(action, scaled)
    obj = msgspec.json.decode(outcome.body)
    return Response(body=msgspec.json.encode(scale_of(row, obj, obj["metadata"]["resourceVersion"])))


async def update(context: RequestContext) -> Response:
    """Replace the scale."""
    sent = context.tree()
    return await _set(context, lambda _scale: sent)


async def patch(context: RequestContext) -> Response:
    """Patch the scale, or apply one."""
    if context.request.headers.get("content-type", "").partition(";")[0].strip() == apply.APPLY_PATCH:
        return await _apply(context)
    return await _set(context, lambda scale: verbs.apply_patch(context, scale, *SCALE_KIND))


async def _apply(context: RequestContext) -> Response:
    """Apply a Scale: its replicas are applied to the scaled object (KEP-555, subresources)."""
    row = context.target.row
    config = await apply.configuration(context, *SCALE_KIND)
    await context.offload.run(check_body, context, dict(config), *SCALE_KIND)
    meta = {
        name: value
        for name, value in config["metadata"].items()
        if name in {"name", "resourceVersion", "uid"}
    }
    parent: JsonObject = {"apiVersion": row.api_version, "kind": row.kind, "metadata": meta}
    if "replicas" in (config.get("spec") or {}):
        _put(parent, scale_paths_of(row).spec, config["spec"]["replicas"])
    update = apply.apply_update(context, parent)

    async def scaled(tree: JsonObject) -> JsonObject:
        version = tree["metadata"]["resourceVersion"]
        new = await update(tree)
        scale = await context.review(
            scale_of(row, new, version), SCALE_KIND, verb="update", old=scale_of(row, tree, version)
        )
        _put(new, scale_paths_of(row).spec, (scale.get("spec") or {}).get("replicas", 0))
        return new

    action = context.action()
    action.applied = action.reviewed = True
    outcome = await context.services.registry.guaranteed_update(action, scaled)
    obj = msgspec.json.decode(outcome.body)
    return Response(body=msgspec.json.encode(scale_of(row, obj, obj["metadata"]["resourceVersion"])))


def _put(tree: JsonObject, path: tuple[str, ...], value: Any) -> None:
    *way, last = path
    for step in way:
        tree[step] = dict(tree.get(step) or {})
        tree = tree[step]
    tree[last] = value


VERBS: Mapping[str, VerbHandler] = {"get": get, "update": update, "patch": patch}

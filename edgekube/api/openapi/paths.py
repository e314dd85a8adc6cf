"""Builds the paths and operations of an OpenAPI v3 document."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.openapi import custom
from edgekube.api.openapi.components import reference
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas
from edgekube.lib.json_types import JsonObject

_META = "io.k8s.apimachinery.pkg.apis.meta.v1"
_ALL_NAMESPACES = "ForAllNamespaces"
_STATUS = f"{_META}.Status"
_DELETE_OPTIONS = f"{_META}.DeleteOptions"
_PATCH = f"{_META}.Patch"
_COMMON_DEFINITIONS = (_STATUS, _DELETE_OPTIONS, _PATCH, f"{_META}.WatchEvent", f"{_META}.APIResourceList")
_JSON = ("application/json", "application/yaml", "application/vnd.kubernetes.protobuf")
_PATCHES = (
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
)
_CUSTOM_PATCHES = tuple(name for name in _PATCHES if "strategic" not in name)
"""The patch types of custom resources, which do not support strategic merge patch.

That type must not be listed, because `kubectl apply` uses it whenever it is offered.
"""


class _Kind(NamedTuple):
    group: str
    version: str
    kind: str
    definition: str
    patches: tuple[str, ...] = _PATCHES


@dataclass(frozen=True, slots=True)
class _Subresource:
    methods: tuple[str, ...]
    kind: tuple[str, str, str] | None = None
    """The group, version and kind of the subresource. None means those of the parent resource."""
    options: str = ""
    """The options kind of a subresource that returns text or a stream instead of an object.

    Such a subresource must not be published under its parent's kind, because kubectl reads the first PATCH
    operation of a kind to find out whether the server validates fields.
    """


_READ_WRITE = ("get", "put", "patch")
_SUBRESOURCES = {
    "status": _Subresource(_READ_WRITE),
    "ephemeralcontainers": _Subresource(_READ_WRITE),
    "resize": _Subresource(_READ_WRITE),
    "approval": _Subresource(_READ_WRITE),
    "finalize": _Subresource(("put",)),
    "scale": _Subresource(_READ_WRITE, ("autoscaling", "v1", "Scale")),
    "binding": _Subresource(("post",), ("", "v1", "Binding")),
    "eviction": _Subresource(("post",), ("policy", "v1", "Eviction")),
    "token": _Subresource(("post",), ("authentication.k8s.io", "v1", "TokenRequest")),
    "log": _Subresource(("get",), options="PodLogOptions"),
    "exec": _Subresource(("get", "post"), options="PodExecOptions"),
    "attach": _Subresource(("get", "post"), options="PodAttachOptions"),
    "portforward": _Subresource(("get", "post"), options="PodPortForwardOptions"),
    "proxy": _Subresource(("get", "post", "put", "patch", "delete"), options="{}ProxyOptions"),
}
_STREAMS = (
    ("container", "string"),
    ("stderr", "boolean"),
    ("stdin", "boolean"),
    ("stdout", "boolean"),
    ("tty", "boolean"),
)
_QUERIES: dict[str, tuple[tuple[str, str], ...]] = {
    "list": (
        ("allowWatchBookmarks", "boolean"),
        ("continue", "string"),
        ("fieldSelector", "string"),
        ("labelSelector", "string"),
        ("limit", "integer"),
        ("resourceVersion", "string"),
        ("resourceVersionMatch", "string"),
        ("sendInitialEvents", "boolean"),
        ("timeoutSeconds", "integer"),
        ("watch", "boolean"),
    ),
    "get": (),
    "post": (("dryRun", "string"), ("fieldManager", "string"), ("fieldValidation", "string")),
    "put": (("dryRun", "string"), ("fieldManager", "string"), ("fieldValidation", "string")),
    "patch": (
        ("dryRun", "string"),
        ("fieldManager", "string"),
        ("fieldValidation", "string"),
        ("force", "boolean"),
    ),
    "delete": (
        ("dryRun", "string"),
        ("gracePeriodSeconds", "integer"),
        ("orphanDependents", "boolean"),
        ("propagationPolicy", "string"),
    ),
    "PodLogOptions": (
        ("container", "string"),
        ("follow", "boolean"),
        ("insecureSkipTLSVerifyBackend", "boolean"),
        ("limitBytes", "integer"),
        ("previous", "boolean"),
        ("sinceSeconds", "integer"),
        ("stream", "string"),
        ("tailLines", "integer"),
        ("timestamps", "boolean"),
    ),
    "PodAttachOptions": _STREAMS,
    "PodExecOptions": (("command", "string"), *_STREAMS),
    "PodPortForwardOptions": (("ports", "integer"),),
}
_QUERIES["deletecollection"] = (*_QUERIES["delete"], *_QUERIES["list"])


def paths(schemas: Schemas, resources: Iterable[AnyResource]) -> tuple[JsonObject, set[str]]:
    """Return the OpenAPI paths of the resources, and the names of the definitions that they use."""
    result: JsonObject = {}
    roots = set(_COMMON_DEFINITIONS)
    for resource in resources:
        main_kind, list_kind = _kinds(schemas, resource)
        if main_kind is None:
            continue
        roots |= {main_kind.definition} | ({list_kind.definition} if list_kind else set())
        result |= _collection(resource, main_kind, list_kind)
        if set(resource.verbs) & _ITEM_METHODS.keys():
            result[_path(resource, "{name}")] = _with_operation_ids(_item(resource, main_kind), resource)
        for name in resource.subresources:
            sub = _SUBRESOURCES.get(name)
            if sub:
                kind = _kind(schemas, *sub.kind[:2], kind=sub.kind[2]) if sub.kind else main_kind
                published_kind = (kind or main_kind)._replace(patches=main_kind.patches)
                result[_path(resource, "{name}", name)] = _with_operation_ids(
                    _subresource(resource, sub, published_kind), resource, name.capitalize()
                )
                roots.add((kind or main_kind).definition)
    return dict(sorted(result.items())), roots


_ID_VERBS = {"get": "read", "post": "create", "put": "replace", "deletecollection": "delete"}


def _with_operation_ids(item: JsonObject, resource: AnyResource, suffix: str = "") -> JsonObject:
    """Add the operation IDs and tags from which generated clients derive method and class names."""
    group_parts = re.split(r"[.-]", resource.group.removesuffix(".k8s.io") or "core")
    group = "".join(word.capitalize() for word in group_parts)
    scope = "Namespaced" if resource.namespaced and suffix != _ALL_NAMESPACES else ""
    for method in item.keys() - {"parameters"}:
        action = item[method]["x-kubernetes-action"]
        qualifier = {"deletecollection": "Collection", "connect": method.capitalize()}.get(action, "")
        verb = _ID_VERBS.get(action, action)
        name = f"{verb}{group}{resource.version.capitalize()}{qualifier}{scope}{resource.kind}{suffix}"
        item[method] |= {"operationId": name, "tags": [f"{group[0].lower()}{group[1:]}_{resource.version}"]}
    return item


def _kinds(schemas: Schemas, resource: AnyResource) -> tuple[_Kind | None, _Kind | None]:
    """Return the OpenAPI details of a resource's kind and of its list kind, such as `PodList`."""
    if resource.custom is not None:
        name = custom.name_of(resource)
        main_kind = _Kind(resource.group, resource.version, resource.kind, name, _CUSTOM_PATCHES)
        return main_kind, main_kind._replace(
            kind=resource.list_kind, definition=custom.name_of(resource, resource.list_kind)
        )
    kinds = (resource.kind, resource.list_kind)
    item_kind, list_kind = (_kind(schemas, resource.group, resource.version, kind=kind) for kind in kinds)
    return item_kind, list_kind


def _kind(schemas: Schemas, group: str, version: str, *, kind: str) -> _Kind | None:
    definition = schemas.definition_of(f"{group}/{version}" if group else version, kind)
    return _Kind(group, version, kind, definition) if definition else None


def _path(resource: AnyResource, *rest: str) -> str:
    return resource.path("{namespace}", *rest)


def _collection(resource: AnyResource, main_kind: _Kind, list_kind: _Kind | None) -> JsonObject:
    response = list_kind.definition if list_kind else main_kind.definition
    item: JsonObject = {}
    if "list" in resource.verbs:
        item["get"] = _operation("list", main_kind, response=response)
    if "create" in resource.verbs:
        item["post"] = _operation("post", main_kind, response=main_kind.definition, body=main_kind.definition)
    if "deletecollection" in resource.verbs:
        item["delete"] = _operation("deletecollection", main_kind, response=_STATUS, body=_DELETE_OPTIONS)
    result = {_path(resource): _with_operation_ids(_with_parameters(item, resource, named=False), resource)}
    if resource.namespaced and "list" in resource.verbs:
        result[resource.path()] = _with_operation_ids(
            {"get": _operation("list", main_kind, response=response)}, resource, _ALL_NAMESPACES
        )
    return result


_ITEM_METHODS = {"get": "get", "update": "put", "patch": "patch", "delete": "delete"}
"""The HTTP method for each API verb that acts on a single object."""


def _item(resource: AnyResource, main_kind: _Kind) -> JsonObject:
    item: JsonObject = {}
    for verb, method in _ITEM_METHODS.items():
        if verb not in resource.verbs:
            continue
        body = {"put": main_kind.definition, "patch": _PATCH, "delete": _DELETE_OPTIONS}.get(method, "")
        response = _STATUS if method == "delete" else main_kind.definition
        item[method] = _operation(method, main_kind, response=response, body=body)
    return _with_parameters(item, resource, named=True)


def _subresource(resource: AnyResource, sub: _Subresource, kind: _Kind) -> JsonObject:
    item: JsonObject = {}
    for method in sub.methods:
        if sub.options:
            options = kind._replace(kind=sub.options.format(resource.kind))
            item[method] = {
                **_operation(options.kind, options, response=""),
                "x-kubernetes-action": "connect",
            }
        else:
            body = {"get": "", "patch": _PATCH}.get(method, kind.definition)
            item[method] = _operation(method, kind, response=kind.definition, body=body)
    return _with_parameters(item, resource, named=True)


def _operation(action: str, kind: _Kind, *, response: str, body: str = "") -> JsonObject:
    operation: JsonObject = {
        "parameters": [
            {"in": "query", "name": name, "schema": {"type": of, "uniqueItems": True}}
            for name, of in _QUERIES.get(action, ())
        ],
        "responses": {
            "200": {"description": "OK", **({"content": _content(response, _JSON)} if response else {})}
        },
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": {"group": kind.group, "version": kind.version, "kind": kind.kind},
    }
    if body:
        operation["requestBody"] = {"content": _content(body, kind.patches if body == _PATCH else _JSON)}
    return without_empty(operation)


def without_empty(tree: JsonObject) -> JsonObject:
    """Remove the empty lists from an OpenAPI path item or operation.

    This matches Go clients, which drop empty lists when they parse a document and encode it again.
    """
    return {name: value for name, value in tree.items() if value != []}


def _content(definition: str, media: tuple[str, ...]) -> JsonObject:
    return {name: {"schema": reference(definition)} for name in media}


def _with_parameters(item: JsonObject, resource: AnyResource, *, named: bool) -> JsonObject:
    names = (["name"] if named else []) + (["namespace"] if resource.namespaced else [])
    item["parameters"] = [
        {"in": "path", "name": name, "required": True, "schema": {"type": "string", "uniqueItems": True}}
        for name in names
    ]
    return without_empty(item)

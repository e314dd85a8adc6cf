"""Paths and operations of an OpenAPI document."""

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
_EVERYWHERE = "ForAllNamespaces"
_STATUS = f"{_META}.Status"
_DELETE_OPTIONS = f"{_META}.DeleteOptions"
_PATCH = f"{_META}.Patch"
_ALWAYS = (_STATUS, _DELETE_OPTIONS, _PATCH, f"{_META}.WatchEvent", f"{_META}.APIResourceList")
_JSON = ("application/json", "application/yaml", "application/vnd.kubernetes.protobuf")
_PATCHES = (
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
)
_CUSTOM_PATCHES = tuple(name for name in _PATCHES if "strategic" not in name)
"""kubectl apply sends a strategic patch wherever one is offered; custom resources take none."""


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
    """Group, version and kind of its objects; None for the resource's own."""
    options: str = ""
    """What its answer is, text or a stream, no object: the kind of the options it takes.

    Never the resource's own: kubectl asks the first PATCH it finds of a kind what the server validates.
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


def paths(schemas: Schemas, rows: Iterable[AnyResource]) -> tuple[JsonObject, set[str]]:
    """Return the paths of `rows` and the definitions they refer to."""
    found: JsonObject = {}
    roots = set(_ALWAYS)
    for row in rows:
        own, listed = _kinds(schemas, row)
        if own is None:
            continue
        roots |= {own.definition} | ({listed.definition} if listed else set())
        found |= _collection(row, own, listed)
        if set(row.verbs) & _ITEM.keys():
            found[_path(row, "{name}")] = _identified(_item(row, own), row)
        for name in row.subresources:
            sub = _SUBRESOURCES.get(name)
            if sub:
                kind = _kind(schemas, *sub.kind[:2], kind=sub.kind[2]) if sub.kind else own
                shown = (kind or own)._replace(patches=own.patches)
                found[_path(row, "{name}", name)] = _identified(
                    _subresource(row, sub, shown), row, name.capitalize()
                )
                roots.add((kind or own).definition)
    return dict(sorted(found.items())), roots


_ID_VERBS = {"get": "read", "post": "create", "put": "replace", "deletecollection": "delete"}


def _identified(item: JsonObject, row: AnyResource, suffix: str = "") -> JsonObject:
    """Give the operations of a path the names and tags that generated clients make methods and classes of."""
    words = re.split(r"[.-]", row.group.removesuffix(".k8s.io") or "core")
    group = "".join(word.capitalize() for word in words)
    scope = "Namespaced" if row.namespaced and suffix != _EVERYWHERE else ""
    for method in item.keys() - {"parameters"}:
        action = item[method]["x-kubernetes-action"]
        how = {"deletecollection": "Collection", "connect": method.capitalize()}.get(action, "")
        name = (
            f"{_ID_VERBS.get(action, action)}{group}{row.version.capitalize()}{how}{scope}{row.kind}{suffix}"
        )
        item[method] |= {"operationId": name, "tags": [f"{group[0].lower()}{group[1:]}_{row.version}"]}
    return item


def _kinds(schemas: Schemas, row: AnyResource) -> tuple[_Kind | None, _Kind | None]:
    """Return a row's kind and that of its lists."""
    if row.custom is not None:
        name = custom.name_of(row)
        own = _Kind(row.group, row.version, row.kind, name, _CUSTOM_PATCHES)
        return own, own._replace(kind=row.list_kind, definition=f"{name}List")
    kinds = (row.kind, row.list_kind)
    one, many = (_kind(schemas, row.group, row.version, kind=kind) for kind in kinds)
    return one, many


def _kind(schemas: Schemas, group: str, version: str, *, kind: str) -> _Kind | None:
    definition = schemas.definition_of(f"{group}/{version}" if group else version, kind)
    return _Kind(group, version, kind, definition) if definition else None


def _path(row: AnyResource, *rest: str) -> str:
    return row.path("{namespace}", *rest)


def _collection(row: AnyResource, own: _Kind, listed: _Kind | None) -> JsonObject:
    answer = listed.definition if listed else own.definition
    item: JsonObject = {}
    if "list" in row.verbs:
        item["get"] = _operation("list", own, answer=answer)
    if "create" in row.verbs:
        item["post"] = _operation("post", own, answer=own.definition, body=own.definition)
    if "deletecollection" in row.verbs:
        item["delete"] = _operation("deletecollection", own, answer=_STATUS, body=_DELETE_OPTIONS)
    found = {_path(row): _identified(_with_parameters(item, row, named=False), row)}
    if row.namespaced and "list" in row.verbs:
        found[row.path()] = _identified({"get": _operation("list", own, answer=answer)}, row, _EVERYWHERE)
    return found


_ITEM = {"get": "get", "update": "put", "patch": "patch", "delete": "delete"}
"""Verbs of one object, and HTTP's names of them."""


def _item(row: AnyResource, own: _Kind) -> JsonObject:
    item: JsonObject = {}
    for verb, method in _ITEM.items():
        if verb not in row.verbs:
            continue
        body = {"put": own.definition, "patch": _PATCH, "delete": _DELETE_OPTIONS}.get(method, "")
        answer = _STATUS if method == "delete" else own.definition
        item[method] = _operation(method, own, answer=answer, body=body)
    return _with_parameters(item, row, named=True)


def _subresource(row: AnyResource, sub: _Subresource, kind: _Kind) -> JsonObject:
    item: JsonObject = {}
    for method in sub.methods:
        if sub.options:
            options = kind._replace(kind=sub.options.format(row.kind))
            item[method] = {**_operation(options.kind, options, answer=""), "x-kubernetes-action": "connect"}
        else:
            body = {"get": "", "patch": _PATCH}.get(method, kind.definition)
            item[method] = _operation(method, kind, answer=kind.definition, body=body)
    return _with_parameters(item, row, named=True)


def _operation(action: str, kind: _Kind, *, answer: str, body: str = "") -> JsonObject:
    operation: JsonObject = {
        "parameters": [
            {"in": "query", "name": name, "schema": {"type": of, "uniqueItems": True}}
            for name, of in _QUERIES.get(action, ())
        ],
        "responses": {
            "200": {"description": "OK", **({"content": _content(answer, _JSON)} if answer else {})}
        },
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": {"group": kind.group, "version": kind.version, "kind": kind.kind},
    }
    if body:
        operation["requestBody"] = {"content": _content(body, kind.patches if body == _PATCH else _JSON)}
    return without_empty(operation)


def without_empty(tree: JsonObject) -> JsonObject:
    """Return a path or an operation without empty lists, which do not survive Go's parser and encoder."""
    return {name: value for name, value in tree.items() if value != []}


def _content(definition: str, media: tuple[str, ...]) -> JsonObject:
    return {name: {"schema": reference(definition)} for name in media}


def _with_parameters(item: JsonObject, row: AnyResource, *, named: bool) -> JsonObject:
    names = (["name"] if named else []) + (["namespace"] if row.namespaced else [])
    item["parameters"] = [
        {"in": "path", "name": name, "required": True, "schema": {"type": "string", "uniqueItems": True}}
        for name in names
    ]
    return without_empty(item)

"""
API discovery: groups, versions and resources, aggregated or not (Kubernetes docs, "API discovery").

Both the aggregated form (apidiscovery.k8s.io/v2) and the plain lists are made from the scheme's
rows; the answers are encoded once per change of the scheme.
"""

from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

import msgspec

from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.negotiation import offers
from edgekube.apiserver.base.request import JSON, Response
from edgekube.apiserver.base.request_info import not_served
from edgekube.lib.json_types import JsonObject

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList"
AGGREGATED_VERSIONS = ("v2", "v2beta1")
READ_WRITE_VERBS = ("get", "patch", "update")


@dataclass(frozen=True, slots=True)
class Subresource:
    """A subresource in discovery: verbs and kind; "" is the parent's kind."""

    verbs: tuple[str, ...]
    group: str = ""
    version: str = ""
    kind: str = ""


SUBRESOURCES: Mapping[str, Subresource] = {
    "status": Subresource(READ_WRITE_VERBS),
    "scale": Subresource(READ_WRITE_VERBS, "autoscaling", "v1", "Scale"),
    "log": Subresource(("get",)),
    "history": Subresource(("get",), kind="BoardHistory"),
    "exec": Subresource(("create", "get"), "", "v1", "PodExecOptions"),
    "attach": Subresource(("create", "get"), "", "v1", "PodAttachOptions"),
    "portforward": Subresource(("create", "get"), "", "v1", "PodPortForwardOptions"),
    "proxy": Subresource(("create", "delete", "get", "patch", "update"), "", "v1", "ProxyOptions"),
    "binding": Subresource(("create",), "", "v1", "Binding"),
    "eviction": Subresource(("create",), "policy", "v1", "Eviction"),
    "ephemeralcontainers": Subresource(READ_WRITE_VERBS),
    "finalize": Subresource(("update",)),
    "token": Subresource(("create",), "authentication.k8s.io", "v1", "TokenRequest"),
}
OTHER_SUBRESOURCE = Subresource(READ_WRITE_VERBS)


@dataclass(frozen=True, slots=True)
class ExtensionGroupVersion:
    """A group version of an extension API server: its APIResources, and whether it is available."""

    group: str
    version: str
    resources: Sequence[JsonObject] = ()
    fresh: bool = True

    @property
    def api_version(self) -> str:
        """`group/version`."""
        return f"{self.group}/{self.version}"


Part = AnyResource | ExtensionGroupVersion
"""What a group version is made of; extensions come instead of rows."""


class Discovery:
    """Answers requests below /api and /apis; group versions of extension API servers replace our own."""

    def __init__(
        self,
        rows: Iterable[AnyResource],
        extensions: Sequence[ExtensionGroupVersion] = (),
        *,
        stored: Callable[[AnyResource], AnyResource] = lambda row: row,
    ) -> None:
        """`stored` returns the row that a kind's objects are stored as."""
        self._stored = stored
        taken = {(extension.group, extension.version) for extension in extensions}
        mine = (row for row in rows if (row.group, row.version) not in taken)
        self._rows: tuple[Part, ...] = (*mine, *extensions)
        self._encoded: dict[str, bytes] = {}

    def answer(self, path: str, accept: str) -> Response:
        """Return the document at `path`; raises NotFound."""
        parts = [part for part in path.split("/") if part]
        if len(parts) == 1:
            for version in AGGREGATED_VERSIONS:
                if _wants_aggregated(accept, version):
                    return self._aggregated(parts[0], version)
        key = "/".join(parts)
        body = self._encoded.get(key)
        if body is None:
            body = self._encoded[key] = msgspec.json.encode(self._plain(parts))
        return Response(body=body)

    def _aggregated(self, root: str, version: str) -> Response:
        key = f"{root}#{version}"
        body = self._encoded.get(key)
        if body is None:
            items = [_group_item(group, rows) for group, rows in self._groups(core=root == "api").items()]
            tree = {
                "kind": "APIGroupDiscoveryList",
                "apiVersion": f"apidiscovery.k8s.io/{version}",
                "metadata": {},
                "items": items,
            }
            body = self._encoded[key] = msgspec.json.encode(tree)
        return Response(
            body=body, content_type=AGGREGATED.format(version=version), headers=[("Vary", "Accept")]
        )

    def _plain(self, parts: Sequence[str]) -> JsonObject:
        match parts:
            case ["api"]:
                return {"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []}
            case ["apis"]:
                groups = [_group(group, rows) for group, rows in self._groups(core=False).items()]
                return {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}
            case ["api", version]:
                return self._resources("", version)
            case ["apis", group]:
                rows = self._groups(core=False).get(group)
                if rows is None:
                    raise not_served()
                return {"kind": "APIGroup", "apiVersion": "v1", **_group(group, rows)}
            case ["apis", group, version]:
                return self._resources(group, version)
        raise not_served()

    def _resources(self, group: str, version: str) -> JsonObject:
        rows = [row for row in self._rows if (row.group, row.version) == (group, version)]
        if not rows:
            raise not_served()
        entries = [
            entry
            for row in rows
            for entry in (
                row.resources if isinstance(row, ExtensionGroupVersion) else _entries(row, self._stored(row))
            )
        ]
        return {
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": rows[0].api_version,
            "resources": entries,
        }

    def _groups(self, *, core: bool) -> dict[str, list[Part]]:
        groups: dict[str, list[Part]] = {}
        for row in self._rows:
            if (not row.group) == core:
                groups.setdefault(row.group, []).append(row)
        return groups


def _wants_aggregated(accept: str, version: str) -> bool:
    return any(
        offer.type == JSON
        and offer.parameters.get("as") == "APIGroupDiscoveryList"
        and offer.parameters.get("v") == version
        for offer in offers(accept)
    )


def _versions(rows: Iterable[Part]) -> list[str]:
    return list(dict.fromkeys(row.version for row in rows))


def _group(group: str, rows: Sequence[Part]) -> JsonObject:
    versions = [{"groupVersion": f"{group}/{version}", "version": version} for version in _versions(rows)]
    return {"name": group, "versions": versions, "preferredVersion": versions[0]}


def _group_item(group: str, rows: Sequence[Part]) -> JsonObject:
    versions = [
        _version_item(version, [row for row in rows if row.version == version]) for version in _versions(rows)
    ]
    return {"metadata": {"name": group, "creationTimestamp": None}, "versions": versions}


def _version_item(version: str, rows: Sequence[Part]) -> JsonObject:
    items: list[JsonObject] = []
    fresh = True
    for row in rows:
        if isinstance(row, ExtensionGroupVersion):
            items += _extension_items(row)
            fresh = fresh and row.fresh
        else:
            items.append(_resource_item(row))
    return {"version": version, "resources": items, "freshness": "Current" if fresh else "Stale"}


def _extension_items(extension: ExtensionGroupVersion) -> Iterable[JsonObject]:
    """Return an extension server's resources as the aggregated form has them."""
    items: dict[str, JsonObject] = {}
    for entry in sorted(extension.resources, key=lambda one: "/" in one["name"]):
        name, _, below = entry["name"].partition("/")
        kind = _kind(
            entry.get("group") or extension.group, entry.get("version") or extension.version, entry["kind"]
        )
        verbs = list(entry.get("verbs") or ())
        if below:
            if name in items:
                sub = {"subresource": below, "responseKind": kind, "verbs": verbs}
                items[name].setdefault("subresources", []).append(sub)
            continue
        item = items[name] = {
            "resource": name,
            "responseKind": kind,
            "scope": "Namespaced" if entry.get("namespaced") else "Cluster",
            "singularResource": entry.get("singularName", ""),
            "verbs": verbs,
        }
        item |= {field: list(entry[field]) for field in ("shortNames", "categories") if entry.get(field)}
    return items.values()


def _kind(group: str, version: str, kind: str) -> dict[str, str]:
    return {"group": group, "version": version, "kind": kind}


def _resource_item(row: AnyResource) -> JsonObject:
    item: JsonObject = {
        "resource": row.plural,
        "responseKind": _kind(row.group, row.version, row.kind),
        "scope": row.scope.value,
        "singularResource": row.singular or row.kind.lower(),
        "verbs": list(row.verbs),
    }
    for name, values in (("shortNames", row.short_names), ("categories", row.categories)):
        if values:
            item[name] = list(values)
    if row.subresources:
        item["subresources"] = [_sub_item(row, name) for name in row.subresources]
    return item


def _sub_item(row: AnyResource, name: str) -> JsonObject:
    sub = SUBRESOURCES.get(name, OTHER_SUBRESOURCE)
    kind = _kind(sub.group, sub.version, sub.kind) if sub.kind else _kind(row.group, row.version, row.kind)
    return {"subresource": name, "responseKind": kind, "verbs": list(sub.verbs)}


def _storage_hash(stored: AnyResource) -> str:
    """Return what migrators of stored objects compare (apiserver's StorageVersionHash)."""
    text = f"{stored.group}/{stored.version}/{stored.kind}"
    return b64encode(sha256(text.encode()).digest()[:8]).decode()


def _entries(row: AnyResource, stored: AnyResource) -> Iterable[dict[str, Any]]:
    entry: dict[str, Any] = {
        "name": row.plural,
        "singularName": row.singular or row.kind.lower(),
        "namespaced": row.namespaced,
        "kind": row.kind,
        "verbs": list(row.verbs),
    }
    for name, values in (("shortNames", row.short_names), ("categories", row.categories)):
        if values:
            entry[name] = list(values)
    if "create" in row.verbs and "get" in row.verbs:
        entry["storageVersionHash"] = _storage_hash(stored)
    yield entry
    for name in row.subresources:
        sub = SUBRESOURCES.get(name, OTHER_SUBRESOURCE)
        below: dict[str, Any] = {
            "name": f"{row.plural}/{name}",
            "singularName": "",
            "namespaced": row.namespaced,
            "kind": sub.kind or row.kind,
            "verbs": list(sub.verbs),
        }
        if sub.kind and (sub.group, sub.version) != (row.group, row.version):
            below |= {"group": sub.group, "version": sub.version}
        yield below

"""Builds the API discovery documents, which list the served groups, versions and resources.

Both the aggregated form (apidiscovery.k8s.io/v2) and the legacy lists are generated from the scheme. Each
document is encoded once after every change to the scheme. See "API discovery" in the Kubernetes
documentation.
"""

from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

import msgspec

from edgekube.api.resource import AnyResource
from edgekube.api.scheme import version_order
from edgekube.apiserver.base.negotiation import offers
from edgekube.apiserver.base.request import JSON, Response
from edgekube.apiserver.base.request_info import not_served
from edgekube.apiserver.discovery.priorities import Priority, default_priority
from edgekube.lib.json_types import JsonObject

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList"
AGGREGATED_VERSIONS = ("v2", "v2beta1")
READ_WRITE_VERBS = ("get", "patch", "update")


@dataclass(frozen=True, slots=True)
class Subresource:
    """The verbs and kind of a subresource. An empty kind means the kind of the parent resource."""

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
    "ssh": Subresource(("create", "get"), "", "v1", "NodeProxyOptions"),
    "registry": Subresource(("create", "delete", "get", "patch", "update")),
    "archive": Subresource(("create", "get")),
    "backups": Subresource(("create", "delete", "get")),
    "binding": Subresource(("create",), "", "v1", "Binding"),
    "eviction": Subresource(("create",), "policy", "v1", "Eviction"),
    "ephemeralcontainers": Subresource(READ_WRITE_VERBS),
    "finalize": Subresource(("update",)),
    "token": Subresource(("create",), "authentication.k8s.io", "v1", "TokenRequest"),
}
OTHER_SUBRESOURCE = Subresource(READ_WRITE_VERBS)


@dataclass(frozen=True, slots=True)
class ExtensionGroupVersion:
    """A group version of an extension API server, with its APIResources and its availability."""

    group: str
    version: str
    resources: Sequence[JsonObject] = ()
    fresh: bool = True
    priority: Priority = (0, 0)

    @property
    def api_version(self) -> str:
        """The API version in the form `group/version`."""
        return f"{self.group}/{self.version}"


Part = AnyResource | ExtensionGroupVersion
"""An entry in discovery, which is either a local resource or a group version of an extension server."""


class Discovery:
    """Serves the discovery documents under /api and /apis.

    A group version of an extension API server takes precedence over a local one with the same name.
    """

    def __init__(
        self,
        resources: Iterable[AnyResource],
        extensions: Sequence[ExtensionGroupVersion] = (),
        *,
        stored: Callable[[AnyResource], AnyResource] = lambda resource: resource,
    ) -> None:
        """Prepare the API discovery documents for the given resources.

        Args:
            stored: A function that returns the storage version of a resource.
        """
        self._stored = stored
        extension_versions = {(extension.group, extension.version) for extension in extensions}
        local = (
            resource for resource in resources if (resource.group, resource.version) not in extension_versions
        )
        self._resources_and_extensions = _by_priority((*local, *extensions))
        self._encoded: dict[str, bytes] = {}

    def answer(self, path: str, accept: str) -> Response:
        """Return the discovery document at a path. Raise NotFound if there is none."""
        parts = [part for part in path.split("/") if part]
        if len(parts) == 1:
            for version in AGGREGATED_VERSIONS:
                if _accepts_aggregated(accept, version):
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
            items = [
                _group_item(group, resources) for group, resources in self._groups(core=root == "api").items()
            ]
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
                groups = [_group(group, resources) for group, resources in self._groups(core=False).items()]
                return {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}
            case ["api", version]:
                return self._resources("", version)
            case ["apis", group]:
                resources = self._groups(core=False).get(group)
                if resources is None:
                    raise not_served()
                return {"kind": "APIGroup", "apiVersion": "v1", **_group(group, resources)}
            case ["apis", group, version]:
                return self._resources(group, version)
        raise not_served()

    def _resources(self, group: str, version: str) -> JsonObject:
        resources = [
            resource
            for resource in self._resources_and_extensions
            if (resource.group, resource.version) == (group, version)
        ]
        if not resources:
            raise not_served()
        entries = [
            entry
            for resource in resources
            for entry in (
                resource.resources
                if isinstance(resource, ExtensionGroupVersion)
                else _entries(resource, self._stored(resource))
            )
        ]
        return {
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": resources[0].api_version,
            "resources": entries,
        }

    def _groups(self, *, core: bool) -> dict[str, list[Part]]:
        groups: dict[str, list[Part]] = {}
        for resource in self._resources_and_extensions:
            if (not resource.group) == core:
                groups.setdefault(resource.group, []).append(resource)
        return groups


def _by_priority(parts: Sequence[Part]) -> Sequence[Part]:
    """Sort groups and their versions like kube-aggregator. Clients use the first match for a name."""

    def priority(part: Part) -> Priority:
        return part.priority if isinstance(part, ExtensionGroupVersion) else default_priority(part)

    highest: dict[str, int] = {}
    for part in parts:
        highest[part.group] = max(highest.get(part.group, 0), priority(part)[0])
    return sorted(
        parts,
        key=lambda part: (-highest[part.group], part.group, -priority(part)[1], version_order(part.version)),
    )


def _accepts_aggregated(accept: str, version: str) -> bool:
    return any(
        offer.type == JSON
        and offer.parameters.get("as") == "APIGroupDiscoveryList"
        and offer.parameters.get("v") == version
        for offer in offers(accept)
    )


def _versions(resources: Iterable[Part]) -> list[str]:
    return list(dict.fromkeys(resource.version for resource in resources))


def _group(group: str, resources: Sequence[Part]) -> JsonObject:
    versions = [
        {"groupVersion": f"{group}/{version}", "version": version} for version in _versions(resources)
    ]
    return {"name": group, "versions": versions, "preferredVersion": versions[0]}


def _group_item(group: str, resources: Sequence[Part]) -> JsonObject:
    versions = [
        _version_item(version, [resource for resource in resources if resource.version == version])
        for version in _versions(resources)
    ]
    return {"metadata": {"name": group}, "versions": versions}


def _version_item(version: str, resources: Sequence[Part]) -> JsonObject:
    items: list[JsonObject] = []
    fresh = True
    for resource in resources:
        if isinstance(resource, ExtensionGroupVersion):
            items += _extension_items(resource)
            fresh = fresh and resource.fresh
        else:
            items.append(_resource_item(resource))
    return {"version": version, "resources": items, "freshness": "Current" if fresh else "Stale"}


def _extension_items(extension: ExtensionGroupVersion) -> Iterable[JsonObject]:
    """Convert the resources of an extension server to the aggregated discovery format."""
    items: dict[str, JsonObject] = {}
    for entry in sorted(extension.resources, key=lambda one: "/" in one["name"]):
        name, _, subresource = entry["name"].partition("/")
        kind = _kind(
            entry.get("group") or extension.group, entry.get("version") or extension.version, entry["kind"]
        )
        verbs = list(entry.get("verbs") or ())
        if subresource:
            if name in items:
                sub = {"subresource": subresource, "responseKind": kind, "verbs": verbs}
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


def _resource_item(resource: AnyResource) -> JsonObject:
    item: JsonObject = {
        "resource": resource.plural,
        "responseKind": _kind(resource.group, resource.version, resource.kind),
        "scope": resource.scope.value,
        "singularResource": resource.singular or resource.kind.lower(),
        "verbs": list(resource.verbs),
    }
    for name, values in (("shortNames", resource.short_names), ("categories", resource.categories)):
        if values:
            item[name] = list(values)
    if resource.subresources:
        item["subresources"] = [_sub_item(resource, name) for name in resource.subresources]
    return item


def _sub_item(resource: AnyResource, name: str) -> JsonObject:
    sub = SUBRESOURCES.get(name, OTHER_SUBRESOURCE)
    kind = (
        _kind(sub.group, sub.version, sub.kind)
        if sub.kind
        else _kind(resource.group, resource.version, resource.kind)
    )
    return {"subresource": name, "responseKind": kind, "verbs": list(sub.verbs)}


def _storage_hash(stored: AnyResource) -> str:
    """Return the StorageVersionHash of a resource, which storage migration tools compare."""
    text = f"{stored.group}/{stored.version}/{stored.kind}"
    return b64encode(sha256(text.encode()).digest()[:8]).decode()


def _entries(resource: AnyResource, stored: AnyResource) -> Iterable[dict[str, Any]]:
    entry: dict[str, Any] = {
        "name": resource.plural,
        "singularName": resource.singular or resource.kind.lower(),
        "namespaced": resource.namespaced,
        "kind": resource.kind,
        "verbs": list(resource.verbs),
    }
    for name, values in (("shortNames", resource.short_names), ("categories", resource.categories)):
        if values:
            entry[name] = list(values)
    if "create" in resource.verbs and "get" in resource.verbs:
        entry["storageVersionHash"] = _storage_hash(stored)
    yield entry
    for name in resource.subresources:
        sub = SUBRESOURCES.get(name, OTHER_SUBRESOURCE)
        subresource: dict[str, Any] = {
            "name": f"{resource.plural}/{name}",
            "singularName": "",
            "namespaced": resource.namespaced,
            "kind": sub.kind or resource.kind,
            "verbs": list(sub.verbs),
        }
        if sub.kind and (sub.group, sub.version) != (resource.group, resource.version):
            subresource |= {"group": sub.group, "version": sub.version}
        yield subresource

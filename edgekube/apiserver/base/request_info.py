"""
RequestInfo: group, version, resource, name and verb of a request (k8s.io/apiserver/pkg/endpoints/request).

`/api/v1/namespaces/<ns>/<plural>/<name>/<subresource>`, `/apis/<group>/<version>/…` alike.
"""

from collections.abc import Mapping

import msgspec

from edgekube.api.errors import MethodNotAllowed, NotFound
from edgekube.api.resource import AnyResource, Key
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.request import truthy

ON_COLLECTION = {"GET": "list", "HEAD": "list", "POST": "create", "DELETE": "deletecollection"}
ON_OBJECT = {
    "GET": "get",
    "HEAD": "get",
    "PUT": "update",
    "PATCH": "patch",
    "DELETE": "delete",
    "POST": "create",
}
METHODS = {
    "get": "GET",
    "list": "GET",
    "watch": "GET",
    "create": "POST",
    "update": "PUT",
    "patch": "PATCH",
    "delete": "DELETE",
    "deletecollection": "DELETE",
}
NAMESPACE_SUBRESOURCES = frozenset({"status", "finalize"})


class RequestInfo(msgspec.Struct, frozen=True, gc=False):
    """A parsed resource path; the resource may not exist."""

    group: str
    version: str
    plural: str
    namespace: str = ""
    name: str = ""
    subresource: str = ""
    rest: str = ""
    watching: bool = False
    """Whether the path itself asks for a watch (`/api/v1/watch/…`, deprecated)."""


class RequestTarget(msgspec.Struct, frozen=True):
    """The object, subresource or collection of a request, with its row of the scheme."""

    row: AnyResource
    namespace: str = ""
    name: str = ""
    subresource: str = ""

    @property
    def key(self) -> Key:
        """The object's key."""
        return Key(self.namespace, self.name)


def parse_path(path: str) -> RequestInfo | None:
    """Parse a resource path; None for non-resource paths (discovery, health, …)."""
    parts = list(filter(None, path.split("/")))
    if len(parts) >= 3 and parts[0] == "api":
        group = ""
        version = parts[1]
        rest = parts[2:]
    elif len(parts) >= 4 and parts[0] == "apis":
        group = parts[1]
        version = parts[2]
        rest = parts[3:]
    else:
        return None
    watching = rest[0] == "watch"
    if watching:
        rest = rest[1:]
        if not rest:
            return None
    if rest[0] == "namespaces" and len(rest) >= 3 and rest[2] not in NAMESPACE_SUBRESOURCES:
        return _address(group, version, rest[2:], rest[1], watching=watching)
    return _address(group, version, rest, "", watching=watching)


def _address(group: str, version: str, rest: list[str], namespace: str, *, watching: bool) -> RequestInfo:
    padded = [*rest[:3], "", "", ""]
    return RequestInfo(
        group, version, padded[0], namespace, padded[1], padded[2], "/".join(rest[3:]), watching
    )


def resolve(scheme: Scheme, address: RequestInfo) -> RequestTarget:
    """Return what `address` names; raises NotFound as Kubernetes words it."""
    row = scheme.by_path(address.group, address.version, address.plural)
    if row is None or (address.namespace and not row.namespaced):
        raise not_served()
    return RequestTarget(row, address.namespace, address.name, address.subresource)


def not_served() -> NotFound:
    """Return the answer to a path that nothing serves."""
    return NotFound("the server could not find the requested resource")


def verb_of(method: str, address: RequestInfo, query: Mapping[str, str]) -> str:
    """Return the API verb; raises MethodNotAllowed."""
    table = ON_OBJECT if address.name else ON_COLLECTION
    # Browsers ask the server behind a proxy for its OPTIONS (CORS), which only reads.
    verb = "get" if method == "OPTIONS" and address.subresource == "proxy" else table.get(method)
    if verb is None:
        raise MethodNotAllowed("the server does not allow this method on the requested resource")
    if address.watching and method == "GET":
        return "watch"
    if "watch" in query and truthy(query["watch"]) and verb in {"get", "list"} and not address.subresource:
        return "watch"
    return verb

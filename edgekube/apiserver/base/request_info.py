"""Extracts the group, version, resource, name and verb from a request.

Resource paths have the form `/api/v1/namespaces/<ns>/<plural>/<name>/<subresource>`. Outside the core group,
they start with `/apis/<group>/<version>`. The module follows k8s.io/apiserver/pkg/endpoints/request.
"""

from collections.abc import Mapping

import msgspec

from edgekube.api.errors import MethodNotAllowed, NotFound
from edgekube.api.resource import AnyResource, Key
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.request import truthy

COLLECTION_VERBS = {"GET": "list", "HEAD": "list", "POST": "create", "DELETE": "deletecollection"}
OBJECT_VERBS = {
    "GET": "get",
    "HEAD": "get",
    "PUT": "update",
    "PATCH": "patch",
    "DELETE": "delete",
    "POST": "create",
}
NAMESPACE_SUBRESOURCES = frozenset({"status", "finalize"})


class RequestInfo(msgspec.Struct, frozen=True, gc=False):
    """A parsed resource path. The resource that it names may not exist."""

    group: str
    version: str
    plural: str
    namespace: str = ""
    name: str = ""
    subresource: str = ""
    rest: str = ""
    watching: bool = False
    """Whether the path has the deprecated watch prefix, as in `/api/v1/watch/pods`."""


class RequestTarget(msgspec.Struct, frozen=True):
    """The collection, object or subresource that a request addresses."""

    resource: AnyResource
    namespace: str = ""
    name: str = ""
    subresource: str = ""

    @property
    def key(self) -> Key:
        """The namespace and name of the object."""
        return Key(self.namespace, self.name)


def parse_path(path: str) -> RequestInfo | None:
    """Parse a resource path. Return None for other paths, such as discovery and health checks."""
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
        return _request_info(group, version, rest[2:], rest[1], watching=watching)
    return _request_info(group, version, rest, "", watching=watching)


def _request_info(
    group: str, version: str, rest: list[str], namespace: str, *, watching: bool
) -> RequestInfo:
    padded = [*rest[:3], "", "", ""]
    return RequestInfo(
        group, version, padded[0], namespace, padded[1], padded[2], "/".join(rest[3:]), watching
    )


def resolve(scheme: Scheme, address: RequestInfo) -> RequestTarget:
    """Look up the resource that a parsed path names. Raise NotFound if it is not served."""
    resource = scheme.by_path(address.group, address.version, address.plural)
    if resource is None or (address.namespace and not resource.namespaced):
        raise not_served()
    return RequestTarget(resource, address.namespace, address.name, address.subresource)


def not_served() -> NotFound:
    """Return the NotFound error for a path that the server does not serve."""
    return NotFound("the server could not find the requested resource")


def verb_of(method: str, address: RequestInfo, query: Mapping[str, str]) -> str:
    """Return the API verb of a request, such as "list" or "watch".

    Args:
        method: The HTTP method.
        address: The parsed request path.

    Raises:
        MethodNotAllowed: The HTTP method is not valid for this path.
    """
    table = OBJECT_VERBS if address.name else COLLECTION_VERBS
    # Browsers send OPTIONS (CORS) to the server behind a proxy. It is a read-only request.
    verb = "get" if method == "OPTIONS" and address.subresource == "proxy" else table.get(method)
    if verb is None:
        raise MethodNotAllowed("the server does not allow this method on the requested resource")
    if address.watching and method == "GET":
        return "watch"
    if "watch" in query and truthy(query["watch"]) and verb in {"get", "list"} and not address.subresource:
        return "watch"
    return verb

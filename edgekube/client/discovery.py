"""List an API server's resource types, and resolve the names that users type.

This module uses aggregated discovery (KEP-3352).
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from edgekube.client.rest import RestClient
from edgekube.lib.errors import EdgekubeError, suggestion

ACCEPT = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json"
CORE = "/api"
GROUPS = "/apis"


class UnknownResource(EdgekubeError):
    """The server has no such resource type."""


class ApiResource(NamedTuple):
    """One resource type of a server, as discovery describes it."""

    group: str
    version: str
    kind: str
    plural: str
    namespaced: bool = True
    singular: str = ""
    short_names: tuple[str, ...] = ()
    categories: tuple[str, ...] = ()
    verbs: tuple[str, ...] = ()
    preferred: bool = True
    """Whether this is the version that the server prefers for its group."""

    @property
    def api_version(self) -> str:
        """The API version, such as `v1` or `apps/v1`."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def type_name(self) -> str:
        """The TYPE part of TYPE/NAME, such as `pod` or `deployment.apps`."""
        name = self.singular or self.kind.lower()
        return f"{name}.{self.group}" if self.group else name

    @property
    def names(self) -> frozenset[str]:
        """The names that users can type for this resource type, without the API group suffix."""
        return frozenset({self.plural, self.singular, self.kind.lower(), *self.short_names} - {""})

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """Return the URL path of the collection, an object or a subresource.

        Args:
            namespace: The namespace, or "" for all namespaces. It is ignored for cluster-scoped resources.
            name: The name of an object, or "" for the collection.
            subresource: The subresource, such as "status", or "" for the object itself.
        """
        root = f"/apis/{self.group}" if self.group else "/api"
        namespace_parts = ("namespaces", namespace) if namespace and self.namespaced else ()
        return "/".join(
            part for part in (root, self.version, *namespace_parts, self.plural, name, subresource) if part
        )


STABLE = (
    ApiResource("", "v1", "Pod", "pods", singular="pod", short_names=("po",), categories=("all",)),
    ApiResource(
        "", "v1", "Service", "services", singular="service", short_names=("svc",), categories=("all",)
    ),
    ApiResource("", "v1", "Node", "nodes", namespaced=False, singular="node", short_names=("no",)),
    ApiResource(
        "", "v1", "Namespace", "namespaces", namespaced=False, singular="namespace", short_names=("ns",)
    ),
)
"""The most used resources, which every server has under these names.

They resolve without a discovery request.
"""


class Discovery:
    """The resource types of one API server, fetched on demand.

    The core group is fetched first, because most commands only need that group.
    """

    def __init__(self, client: RestClient) -> None:
        self._client = client
        self._found: dict[str, Sequence[ApiResource]] = {}

    def __iter__(self) -> Iterator[ApiResource]:
        for root in (CORE, GROUPS):
            if root not in self._found:
                tree = self._client.get(root, accept=ACCEPT)
                self._found[root] = [resource for group in tree["items"] for resource in resources_of(group)]
            yield from self._found[root]

    def resolve(self, word: str) -> ApiResource:
        """Return the resource for a name such as po, pod, pods, deployments.apps or Deployment.

        Raises:
            UnknownResource: The server has no resource with this name.
        """
        name, _, group = word.lower().partition(".")
        for resource in STABLE:
            if name in resource.names and not group:
                return resource
        for resource in self:
            if name in resource.names and (
                not group or group in {resource.group, f"{resource.version}.{resource.group}"}
            ):
                return resource
        raise UnknownResource(
            f'the server doesn\'t have a resource type "{word}"' + suggestion(word, self.words())
        )

    def of_kind(self, api_version: str, kind: str) -> ApiResource:
        """Return the resource for the apiVersion and kind of a manifest.

        Raises:
            UnknownResource: The server has no such kind.
        """
        for resource in self:
            if (resource.api_version, resource.kind) == (api_version, kind):
                return resource
        raise UnknownResource(f'no matches for kind "{kind}" in version "{api_version}"')

    def category(self, word: str) -> Sequence[ApiResource]:
        """Return the resources in a category such as `all`."""
        return [resource for resource in self if resource.preferred and word in resource.categories]

    def words(self) -> Sequence[str]:
        """Return the plurals and short names of all resource types."""
        return sorted({name for resource in self for name in (resource.plural, *resource.short_names)})


def resources_of(group: dict[str, Any]) -> Iterator[ApiResource]:
    """Yield the resources of an APIGroupDiscovery, starting with the preferred version."""
    name = group.get("metadata", {}).get("name", "")
    seen: set[str] = set()
    for version in group["versions"]:
        for entry in version.get("resources", ()):
            yield ApiResource(
                group=name,
                version=version["version"],
                kind=entry["responseKind"]["kind"],
                plural=entry["resource"],
                namespaced=entry["scope"] == "Namespaced",
                singular=entry.get("singularResource", ""),
                short_names=tuple(entry.get("shortNames", ())),
                categories=tuple(entry.get("categories", ())),
                verbs=tuple(entry["verbs"]),
                preferred=entry["resource"] not in seen,
            )
            seen.add(entry["resource"])

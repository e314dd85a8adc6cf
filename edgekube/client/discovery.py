"""Aggregated discovery: which resources an API server has, and the one a person means (KEP-3352)."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from edgekube.client.rest import RestClient
from edgekube.lib.errors import EdgekubeError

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
        """`v1`, `apps/v1`, …."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def group_resource(self) -> str:
        """`pods`, `deployments.apps`."""
        return f"{self.plural}.{self.group}" if self.group else self.plural

    @property
    def type_name(self) -> str:
        """`pod`, `deployment.apps`: what stands before the slash of TYPE/NAME."""
        name = self.singular or self.kind.lower()
        return f"{name}.{self.group}" if self.group else name

    @property
    def names(self) -> frozenset[str]:
        """All names that people may use for it, without the group."""
        return frozenset({self.plural, self.singular, self.kind.lower(), *self.short_names} - {""})

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """Return the URL path of the collection, of one object, or of its subresource."""
        root = f"/apis/{self.group}" if self.group else "/api"
        space = ("namespaces", namespace) if namespace and self.namespaced else ()
        return "/".join(part for part in (root, self.version, *space, self.plural, name, subresource) if part)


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
"""What every server has under these names for good: asked for most, and not worth a question."""


class Discovery:
    """The resource types of one server. The core group, which most commands are about, is asked for first."""

    def __init__(self, client: RestClient) -> None:
        self._client = client
        self._found: dict[str, Sequence[ApiResource]] = {}

    def __iter__(self) -> Iterator[ApiResource]:
        for root in (CORE, GROUPS):
            if root not in self._found:
                tree = self._client.get(root, accept=ACCEPT)
                self._found[root] = [row for group in tree["items"] for row in resources_of(group)]
            yield from self._found[root]

    def resolve(self, word: str) -> ApiResource:
        """Return the resource that `word` names: po, pod, pods, deployments.apps, Deployment …; raises UnknownResource."""
        name, _, group = word.lower().partition(".")
        for row in STABLE:
            if name in row.names and not group:
                return row
        for row in self:
            if name in row.names and (not group or group in {row.group, f"{row.version}.{row.group}"}):
                return row
        raise UnknownResource(
            f'the server doesn\'t have a resource type "{word}"' + suggestion(word, self.words())
        )

    def of_kind(self, api_version: str, kind: str) -> ApiResource:
        """Return the resource of a manifest's apiVersion and kind; raises UnknownResource."""
        for row in self:
            if (row.api_version, row.kind) == (api_version, kind):
                return row
        raise UnknownResource(f'no matches for kind "{kind}" in version "{api_version}"')

    def category(self, word: str) -> Sequence[ApiResource]:
        """Return the members of a category such as `all`."""
        return [row for row in self if row.preferred and word in row.categories]

    def words(self) -> Sequence[str]:
        """Return the plurals and short names of all resource types."""
        return sorted({name for row in self for name in (row.plural, *row.short_names)})


def resources_of(group: dict[str, Any]) -> Iterator[ApiResource]:
    """Yield the resources of an APIGroupDiscovery, the preferred version's first."""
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


def suggestion(word: str, known: Sequence[str]) -> str:
    """Return a question after the nearest known words, "" when none is near."""
    from difflib import get_close_matches  # noqa: PLC0415 - only mistakes need it

    near = get_close_matches(word, known, n=3, cutoff=0.6)
    return "; did you mean " + " or ".join(near) + "?" if near else ""

"""Resources: group, version, kind, plural name, scope and storage of what the API serves."""

from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Protocol, TypeVar

from edgekube.api.types import meta_v1

if TYPE_CHECKING:
    from edgekube.api.custom_resources import CustomKind

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Object(Protocol):
    """A typed object: a generated Struct with metadata."""

    @property
    def metadata(self) -> meta_v1.ObjectMeta:
        """The object's metadata."""
        ...


class Key(NamedTuple):
    """Namespace and name of an object; `namespace` is "" for cluster-scoped ones."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


_recent_key = lru_cache(64)(Key)
"""All caches and indexes that take up an object keep one key of it."""


def key_of(obj: Object) -> Key:
    """Return the key of a typed object."""
    return _recent_key(obj.metadata.namespace, obj.metadata.name)


class Durability(Enum):
    """The durability of a write when it is acknowledged (by resource and subresource)."""

    DURABLE = "durable"
    """Synced: survives a power cut."""
    SOFT = "soft"
    """Survives a killed process; flushed within seconds."""
    DEFERRED = "deferred"
    """Written within a minute, and at an orderly end: for what a controller makes anew after a crash."""
    VOLATILE = "volatile"
    """Memory only."""


class Scope(Enum):
    """Namespaced or cluster-scoped."""

    NAMESPACED = "Namespaced"
    CLUSTER = "Cluster"


ALL_VERBS = ("create", "delete", "deletecollection", "get", "list", "patch", "update", "watch")


@dataclass(frozen=True, slots=True)
class Resource(Generic[T]):
    """One resource of the scheme: where a kind is served, and its Python type."""

    group: str
    version: str
    kind: str
    plural: str
    type: type[T]
    """A generated Struct; `dict` for resources known only at run time (custom resources)."""
    scope: Scope = field(default=Scope.NAMESPACED, kw_only=True)
    singular: str = field(default="", kw_only=True)
    short_names: tuple[str, ...] = field(default=(), kw_only=True)
    categories: tuple[str, ...] = field(default=(), kw_only=True)
    verbs: tuple[str, ...] = field(default=ALL_VERBS, kw_only=True)
    subresources: tuple[str, ...] = field(default=(), kw_only=True)
    durability: Durability = field(default=Durability.DURABLE, kw_only=True)
    custom: "CustomKind | None" = field(default=None, kw_only=True, compare=False, repr=False)
    """What a custom resource is normalised, defaulted, checked and shown by."""
    api_version: str = field(init=False, compare=False, repr=False)
    """`v1`, `apps/v1`, …."""
    group_resource: str = field(init=False, compare=False, repr=False)
    """`pods`, `deployments.apps`: how errors and `kubectl get -o name` name it."""
    namespaced: bool = field(init=False, compare=False, repr=False)
    """Whether objects live in a namespace."""

    def __post_init__(self) -> None:
        # No properties: one write reads them dozens of times.
        group = self.group
        object.__setattr__(self, "api_version", f"{group}/{self.version}" if group else self.version)
        object.__setattr__(self, "group_resource", f"{self.plural}.{group}" if group else self.plural)
        object.__setattr__(self, "namespaced", self.scope is Scope.NAMESPACED)

    @property
    def list_kind(self) -> str:
        """The kind of its lists, which a CustomResourceDefinition may name."""
        return (self.custom and self.custom.list_kind) or f"{self.kind}List"

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """Return the URL path of the collection, or of one object, or of its subresource."""
        parts = ["/api" if not self.group else f"/apis/{self.group}", self.version]
        if namespace and self.namespaced:
            parts += ["namespaces", namespace]
        parts += [self.plural, name, subresource]
        return "/".join(part for part in parts if part)


AnyResource = Resource[Any]

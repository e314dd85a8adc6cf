"""Describes API resources by their group, version, kind, plural name and scope.

Each resource also has a durability, which is how safely a write must be stored before the API server
acknowledges it.
"""

from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Protocol, TypeVar

from edgekube.api.types import meta_v1

if TYPE_CHECKING:
    from edgekube.api.custom_resources import CustomKind

T = TypeVar("T")

WRITABLE_METADATA = (
    "labels",
    "annotations",
    "finalizers",
    "ownerReferences",
    "generateName",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
)
"""The metadata fields that an update can change. The others are fixed or set by the server."""


class Object(Protocol):
    """A typed API object, which is a generated Struct that has `metadata`."""

    @property
    def metadata(self) -> meta_v1.ObjectMeta:
        """The object's metadata."""
        ...


class Key(NamedTuple):
    """The namespace and name of an object. The namespace is "" for a cluster-scoped object."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


_recent_key = lru_cache(64)(Key)
"""Caches recent keys, so that all caches and indexes that store an object share one `Key` instance."""


def key_of(obj: Object) -> Key:
    """Return the namespace and name of a typed object."""
    return _recent_key(obj.metadata.namespace, obj.metadata.name)


class Durability(Enum):
    """The durability of a write at the time that the API server acknowledges it.

    The level depends on the resource and the subresource that are written.
    """

    DURABLE = "durable"
    """The write is synced to disk and survives a power cut."""
    SOFT = "soft"
    """The write survives a killed process, and is synced to disk within seconds."""
    DEFERRED = "deferred"
    """The write reaches the disk within a minute, or at a clean shutdown.

    This suits data that a controller recreates after a crash.
    """
    VOLATILE = "volatile"
    """The write is kept only in memory."""


class Scope(Enum):
    """Whether the objects of a resource are namespaced or cluster-scoped."""

    NAMESPACED = "Namespaced"
    CLUSTER = "Cluster"


ALL_VERBS = ("create", "delete", "deletecollection", "get", "list", "patch", "update", "watch")


@dataclass(frozen=True, slots=True)
class Resource(Generic[T]):
    """An API resource, with the path at which its kind is served and its Python type."""

    group: str
    version: str
    kind: str
    plural: str
    type: type[T]
    """A generated Struct, or `dict` for custom resources, which are known only at run time."""
    scope: Scope = field(default=Scope.NAMESPACED, kw_only=True)
    singular: str = field(default="", kw_only=True)
    short_names: tuple[str, ...] = field(default=(), kw_only=True)
    categories: tuple[str, ...] = field(default=(), kw_only=True)
    verbs: tuple[str, ...] = field(default=ALL_VERBS, kw_only=True)
    subresources: tuple[str, ...] = field(default=(), kw_only=True)
    durability: Durability = field(default=Durability.DURABLE, kw_only=True)
    custom: "CustomKind | None" = field(default=None, kw_only=True, compare=False, repr=False)
    """The schema and other settings of a custom resource. None for a built-in resource."""
    api_version: str = field(init=False, compare=False, repr=False)
    """The `apiVersion` of the objects, such as `v1` or `apps/v1`."""
    group_resource: str = field(init=False, compare=False, repr=False)
    """The name used in errors and by `kubectl get -o name`, such as `pods` or `deployments.apps`."""
    namespaced: bool = field(init=False, compare=False, repr=False)
    """Whether objects live in a namespace."""

    def __post_init__(self) -> None:
        # These are stored attributes and not properties, because one write reads them dozens of times.
        group = self.group
        object.__setattr__(self, "api_version", f"{group}/{self.version}" if group else self.version)
        object.__setattr__(self, "group_resource", f"{self.plural}.{group}" if group else self.plural)
        object.__setattr__(self, "namespaced", self.scope is Scope.NAMESPACED)

    @property
    def list_kind(self) -> str:
        """The kind of this resource's lists, such as `PodList`. A CRD can override it."""
        return (self.custom and self.custom.list_kind) or f"{self.kind}List"

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """Return the URL path of the collection, of one object, or of an object's subresource.

        Args:
            namespace: The namespace, or "" for all namespaces. It is ignored for cluster-scoped resources.
            name: The name of the object, or "" for the collection.
            subresource: The subresource, or "" for the object itself.
        """
        parts = ["/api" if not self.group else f"/apis/{self.group}", self.version]
        if namespace and self.namespaced:
            parts += ["namespaces", namespace]
        parts += [self.plural, name, subresource]
        return "/".join(part for part in parts if part)


AnyResource = Resource[Any]

"""Converts objects between their served API versions and their storage version.

A request for a built-in kind is converted first, and is then processed in the storage version. Each version
of a custom resource has its own schema and subresources. Its requests are therefore processed in their own
version, and objects are converted when they are read and stored.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from edgekube.api.conversion import convert
from edgekube.api.errors import InternalError, StatusError
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import ALTERNATE_VERSIONS
from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache.lists import item_batches, list_of, without_items
from edgekube.apiserver.cache.watch_stream import close, error_event
from edgekube.lib.json_types import JsonObject

Convert = Callable[[list[JsonObject], str], Awaitable[list[JsonObject]]]
"""A function that converts objects to the given apiVersion. It raises StatusError if that fails."""
CONVERTING_WATCHES = 2
"""The watches of one version that may hold a decoded object while they wait for a conversion webhook."""


@dataclass(frozen=True, slots=True)
class ServedVersion:
    """An API version that is served by converting to and from the storage version."""

    resource: AnyResource
    storage: AnyResource
    convert: Convert
    unserved: Sequence[AnyResource] = ()
    """The versions that are defined but not served. Managed fields can still refer to them."""
    watch_slots: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(CONVERTING_WATCHES), compare=False
    )

    async def to_storage(self, tree: JsonObject) -> JsonObject:
        """Convert an object to the storage version."""
        return (await self._convert_and_prune([tree], self.storage))[0]

    async def to_served(self, tree: JsonObject) -> JsonObject:
        """Convert an object from its storage version to this served API version."""
        return (await self._convert_and_prune([tree], self.resource))[0]

    async def _convert_and_prune(self, trees: list[JsonObject], target: AnyResource) -> list[JsonObject]:
        converted = list(await self.convert(trees, target.api_version))
        for index, original in enumerate(trees):
            if target.custom is not None and original.get("apiVersion") != target.api_version:
                # The converted object may share its values with the original.
                converted[index] = msgspec.json.decode(msgspec.json.encode(converted[index]))
                target.custom.prune(converted[index])
        return converted

    async def body(self, body: bytes) -> bytes:
        """Convert the object in a response body to this served API version.

        A body of another kind, such as a Status, is returned unchanged.
        """
        tree = msgspec.json.decode(body)
        if tree.get("kind") != self.storage.kind or "metadata" not in tree:
            return body
        return msgspec.json.encode(await self.to_served(tree))

    async def convert_list(self, stored: Response) -> Response:
        """Convert a list response to this served API version, a few items at a time."""
        items: list[bytes] = []
        async for batch in item_batches(stored):
            trees = await self._convert_and_prune(list(map(msgspec.json.decode, batch)), self.resource)
            items += map(msgspec.json.encode, trees)
        return list_of(self.resource, items, metadata=without_items(stored)["metadata"])

    async def events(self, events: Events) -> AsyncIterator[Sequence[Event]]:
        """Convert the events of a watch to this served API version. A failure ends it with an ERROR event."""
        try:
            async for batch in events:
                yield [item if item.type == "ERROR" else await self._event(item) for item in batch]
                del batch  # An idle watch must not keep its last events in memory.
        except StatusError as error:
            yield [error_event(error)]
        finally:
            await close(events)

    async def _event(self, item: Event) -> Event:
        if item.type == "BOOKMARK":
            kind = {"kind": self.resource.kind, "apiVersion": self.resource.api_version}
            return item.converted(msgspec.json.decode(item.raw) | kind)
        async with self.watch_slots:
            return item.converted(await self.to_served(msgspec.json.decode(item.raw)))


class VersionRegistry:
    """Tracks the API versions whose objects must be converted to and from a storage version."""

    def __init__(self, views: Mapping[tuple[str, str, str], ServedVersion] | None = None) -> None:
        self._views = {
            (resource.group, resource.version, resource.plural): ServedVersion(
                resource, storage, convert_built_in
            )
            for resource, storage in ALTERNATE_VERSIONS.items()
        } | dict(views or {})
        self._kinds: dict[tuple[str, str], dict[str, ServedVersion]] = {}
        for view in self._views.values():
            self._index_by_kind(view)

    def of(self, resource: AnyResource) -> ServedVersion | None:
        """Return the `ServedVersion` that converts objects between `resource` and its storage version.

        Return None if no conversion is needed, because objects are stored in the API version of `resource`.
        """
        return self._views.get((resource.group, resource.version, resource.plural)) if self._views else None

    def stored(self, resource: AnyResource) -> AnyResource:
        """Return the storage version of a resource."""
        view = self.of(resource)
        return resource if view is None else view.storage

    def served_versions(self, storage: AnyResource) -> Mapping[str, ServedVersion] | None:
        """Return the API versions of a resource that are served by converting from its storage version.

        The result is keyed by apiVersion. It is None if the resource has no such versions.
        """
        return self._kinds.get((storage.group, storage.plural))

    def _index_by_kind(self, view: ServedVersion) -> None:
        views = self._kinds.setdefault((view.storage.group, view.storage.plural), {})
        views[view.resource.api_version] = view

    def put(self, view: ServedVersion) -> None:
        """Register an API version in which a resource is served."""
        self._views[view.resource.group, view.resource.version, view.resource.plural] = view
        self._index_by_kind(view)

    def drop(self, resource: AnyResource) -> None:
        """Unregister an API version in which a resource was served."""
        view = self._views.pop((resource.group, resource.version, resource.plural), None)
        if view is not None:
            kind = (view.storage.group, view.storage.plural)
            views = self._kinds[kind]
            views.pop(resource.api_version, None)
            if not views:
                del self._kinds[kind]


async def convert_built_in(trees: list[JsonObject], api_version: str) -> list[JsonObject]:
    """Convert objects of built-in kinds to the given apiVersion."""
    return [convert(tree, api_version) for tree in trees]


async def change_api_version(trees: list[JsonObject], api_version: str) -> list[JsonObject]:
    """Convert objects by changing only their apiVersion (the CRD conversion strategy None)."""
    return [{**tree, "apiVersion": api_version} for tree in trees]


async def refuse_conversion(trees: list[JsonObject], api_version: str) -> list[JsonObject]:
    """Raise InternalError for objects that would need a conversion webhook.

    Changing only the apiVersion of such objects would lose fields.
    """
    for tree in trees:
        if tree.get("apiVersion") != api_version:
            before = tree.get("apiVersion", "")
            kind = tree.get("kind", "")
            raise InternalError(f"conversion webhook for {before}, Kind={kind} is not available")
    return trees

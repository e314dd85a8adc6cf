"""
Served versions of a kind: objects are stored in one version and converted on their way in and out.

A row that has a `ServedVersion` is served through its storage row. Conversions are data: built-in ones are
rows of a table, custom ones come from a definition.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.conversion import convert
from edgekube.api.errors import Cause, InternalError
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import ALTERNATE_VERSIONS
from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache.lists import item_batches, list_of, without_items
from edgekube.apiserver.cache.watch_stream import close, event
from edgekube.lib.json_types import JsonObject

Convert = Callable[[list[JsonObject], str], Awaitable[list[JsonObject]]]
"""Turns objects into those of another apiVersion; raises StatusError."""


@dataclass(frozen=True, slots=True)
class ServedVersion:
    """A version that is served by conversion to and from the stored one."""

    row: AnyResource
    storage: AnyResource
    convert: Convert

    async def stored(self, tree: JsonObject) -> JsonObject:
        """Convert an object to the storage version; a custom resource gets this version's defaults first."""
        if self.row.custom is not None:
            self.row.custom.fill(tree)
        return (await self.convert([tree], self.storage.api_version))[0]

    async def shown(self, tree: JsonObject) -> JsonObject:
        """Convert a stored object to this version."""
        return (await self.convert([tree], self.row.api_version))[0]

    async def validate(
        self, rules: Callable[..., Awaitable[Sequence[Cause]]], new: JsonObject, *old: JsonObject
    ) -> Sequence[Cause]:
        """Check a custom resource by this version's schema; only then `new` loses what the stored version lacks."""
        assert self.storage.custom is not None
        causes = await rules(self.row, *await self.convert([new, *old], self.row.api_version))
        self.storage.custom.prune(new)
        return causes

    async def body(self, body: bytes) -> bytes:
        """Convert a response body that is an object; others are unchanged."""
        tree = msgspec.json.decode(body)
        if tree.get("kind") != self.storage.kind or "metadata" not in tree:
            return body
        return msgspec.json.encode(await self.shown(tree))

    async def listed(self, stored: Response) -> Response:
        """Convert a list, a few items at a time."""
        items: list[bytes] = []
        async for some in item_batches(stored):
            trees = await self.convert(list(map(msgspec.json.decode, some)), self.row.api_version)
            items += map(msgspec.json.encode, trees)
        return list_of(self.row, items, metadata=without_items(stored)["metadata"])

    async def events(self, events: Events) -> AsyncIterator[Sequence[Event]]:
        """Convert a watch's events."""
        try:
            async for batch in events:
                yield [item if item.type == "ERROR" else await self._event(item) for item in batch]
        finally:
            await close(events)

    async def _event(self, item: Event) -> Event:
        tree = msgspec.json.decode(item.raw)
        if item.type == "BOOKMARK":
            tree = {**tree, "kind": self.row.kind, "apiVersion": self.row.api_version}
        else:
            tree = await self.shown(tree)
        return event(item.type, msgspec.json.encode(tree))


class VersionRegistry:
    """The served versions of all kinds that have more than the stored one."""

    def __init__(self, views: Mapping[tuple[str, str, str], ServedVersion] | None = None) -> None:
        self._views = {
            (row.group, row.version, row.plural): ServedVersion(row, storage, convert_built_in)
            for row, storage in ALTERNATE_VERSIONS.items()
        } | dict(views or {})
        self._kinds: dict[tuple[str, str], dict[str, ServedVersion]] = {}
        for view in self._views.values():
            self._note(view)

    def of(self, row: AnyResource) -> ServedVersion | None:
        """Return the served version of a row, None when it is the stored one."""
        return self._views.get((row.group, row.version, row.plural)) if self._views else None

    def stored(self, row: AnyResource) -> AnyResource:
        """Return the row of the storage version."""
        view = self.of(row)
        return row if view is None else view.storage

    def shown(self, storage: AnyResource) -> Mapping[str, ServedVersion] | None:
        """Return the other served versions of a stored row, by apiVersion; None when there are none."""
        return self._kinds.get((storage.group, storage.plural))

    def _note(self, view: ServedVersion) -> None:
        views = self._kinds.setdefault((view.storage.group, view.storage.plural), {})
        views[view.row.api_version] = view

    def put(self, view: ServedVersion) -> None:
        """Add a served version."""
        self._views[view.row.group, view.row.version, view.row.plural] = view
        self._note(view)

    def drop(self, row: AnyResource) -> None:
        """Remove a served version."""
        view = self._views.pop((row.group, row.version, row.plural), None)
        if view is not None:
            kind = (view.storage.group, view.storage.plural)
            views = self._kinds[kind]
            views.pop(row.api_version, None)
            if not views:
                del self._kinds[kind]


async def convert_built_in(trees: list[JsonObject], api_version: str) -> list[JsonObject]:
    """Convert objects of built-in kinds."""
    return [convert(tree, api_version) for tree in trees]


async def change_api_version(trees: list[JsonObject], api_version: str) -> list[JsonObject]:
    """Convert by changing apiVersion only (strategy None)."""
    return [{**tree, "apiVersion": api_version} for tree in trees]


async def refuse_conversion(trees: list[JsonObject], api_version: str) -> list[JsonObject]:
    """Refuse what only a webhook can convert: objects that merely claim the version would lose fields."""
    for tree in trees:
        if tree.get("apiVersion") != api_version:
            before = tree.get("apiVersion", "")
            kind = tree.get("kind", "")
            raise InternalError(f"conversion webhook for {before}, Kind={kind} is not available")
    return trees

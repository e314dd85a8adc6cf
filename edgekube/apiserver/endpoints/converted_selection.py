"""
Field selectors of a custom resource in a version that is not the stored one (KEP-4358).

The watch cache knows the stored version's fields only, so these objects are selected after their conversion.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any

import msgspec

from edgekube.api.resource import Key
from edgekube.api.selectors import FieldMatcher
from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache import WatchEvent, field_selectors
from edgekube.apiserver.cache.lists import item_batches, list_of, without_items
from edgekube.apiserver.cache.watch_stream import close, event
from edgekube.apiserver.endpoints import verbs
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler
from edgekube.apiserver.registry.versions import ServedVersion
from edgekube.lib.json_types import JsonObject


def selecting(view: ServedVersion, verb: str, *, selector: str) -> VerbHandler | None:
    """Return the handler for a selector that names fields of this version, else None; raises BadRequest."""
    if view.row.custom is None or verb not in {"list", "watch", "deletecollection"}:
        return None
    matcher = field_selectors.matcher(view.row, selector)
    if matcher.keys.isdisjoint(view.row.custom.fields):
        return None
    selection = ConvertedSelection(view, matcher)
    return {"list": selection.list_, "watch": selection.watch, "deletecollection": selection.delete}[verb]


@dataclass(frozen=True, slots=True)
class ConvertedSelection:
    """Verbs on the stored objects whose converted form matches. They answer in the stored version, as all verbs do."""

    view: ServedVersion
    matcher: FieldMatcher

    async def list_(self, context: RequestContext) -> Response:
        """List; a page may have fewer items than its limit, as the API allows."""
        items, metadata = await self._page(context)
        return list_of(context.target.row, items, metadata=metadata)

    async def delete(self, context: RequestContext) -> Response:
        """Delete the collection."""
        items, _ = await self._page(context)
        metas = (msgspec.json.decode(item)["metadata"] for item in items)
        return await verbs.delete_each(
            context, [Key(meta.get("namespace", ""), meta["name"]) for meta in metas]
        )

    async def watch(self, context: RequestContext) -> Response:
        """Watch; an object that begins or ceases to match is added or deleted."""
        events = await context.services.list_watch.watch(context.target, _unselected(context))
        return Response(events=self._events(events))

    async def _page(self, context: RequestContext) -> tuple[Sequence[bytes], JsonObject]:
        listed = await context.services.list_watch.list(context.target, _unselected(context))
        items = list[bytes]()
        metadata = without_items(listed)["metadata"]
        metadata.pop("remainingItemCount", None)
        async for some in item_batches(listed):
            items += compress(some, await self._matches(list(map(msgspec.json.decode, some))))
        return items, metadata

    async def _events(self, events: Events) -> Events:
        try:
            async for batch in events:
                if selected := [found for item in batch if (found := await self._event(item))]:
                    yield selected
        finally:
            await close(events)

    async def _event(self, item: Event) -> Event | None:
        if not isinstance(item.line, WatchEvent):
            return item
        forms = [entry.raw for entry in (item.line.previous, item.line.entry) if entry is not None]
        matches = await self._matches([msgspec.json.decode(form) for form in forms])
        if not any(matches):
            return None
        return item if all(matches) else event("ADDED" if matches[-1] else "DELETED", item.raw)

    async def _matches(self, stored: list[JsonObject]) -> Sequence[bool]:
        paths = field_selectors.paths_of(self.view.row)
        return [
            self.matcher.matches({label: _text(tree, paths[label]) for label in self.matcher.keys})
            for tree in await self.view.convert(stored, self.view.row.api_version)
        ]


def _unselected(context: RequestContext) -> Mapping[str, str]:
    return {**context.query, "fieldSelector": ""}


def _text(value: Any, path: Sequence[str]) -> str:
    for name in path:
        value = value.get(name) if isinstance(value, dict) else None
    if value is None:
        return ""
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()

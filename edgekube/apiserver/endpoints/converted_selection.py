"""Applies field selectors to custom resources in versions other than the storage version (KEP-4358).

The watch cache knows only the fields of the storage version, so these objects are filtered after conversion.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any

import msgspec

from edgekube.api.resource import Key
from edgekube.api.selectors import FieldMatcher
from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache import WatchEvent, field_selectors, with_revision
from edgekube.apiserver.cache.lists import item_batches, list_of, without_items
from edgekube.apiserver.cache.watch_stream import DerivedEvents, close
from edgekube.apiserver.endpoints import verbs
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler
from edgekube.apiserver.registry.versions import ServedVersion
from edgekube.lib.json_types import JsonObject


def selection_handler(view: ServedVersion, verb: str, *, selector: str) -> VerbHandler | None:
    """Return a handler that applies a field selector after converting custom resources.

    Args:
        view: The API version that the request uses.
        selector: The field selector of the request.

    Returns:
        The handler, or None if the selector can be applied to the objects in their storage version.

    Raises:
        BadRequest: The selector uses an unsupported field.
    """
    if view.resource.custom is None or verb not in {"list", "watch", "deletecollection"}:
        return None
    matcher = field_selectors.matcher(view.resource, selector)
    if matcher.keys.isdisjoint(view.resource.custom.fields):
        return None
    selection = ConvertedSelection(view, matcher)
    return {"list": selection.list_, "watch": selection.watch, "deletecollection": selection.delete}[verb]


@dataclass(frozen=True, slots=True)
class ConvertedSelection:
    """Filters custom resources by field selector after converting them to the requested version.

    It handles list, watch and deletecollection. Like all verb handlers, the methods return objects in the
    storage version.
    """

    view: ServedVersion
    matcher: FieldMatcher

    async def list_(self, context: RequestContext) -> Response:
        """List the custom resources that match the field selector after version conversion.

        A page may have fewer items than its limit, as the Kubernetes API allows.
        """
        items, metadata = await self._page(context)
        return list_of(context.target.resource, items, metadata=metadata)

    async def delete(self, context: RequestContext) -> Response:
        """Delete the custom resources that match the field selector after version conversion."""
        items, _ = await self._page(context)
        metas = (msgspec.json.decode(item)["metadata"] for item in items)
        return await verbs.delete_each(
            context, [Key(meta.get("namespace", ""), meta["name"]) for meta in metas]
        )

    async def watch(self, context: RequestContext) -> Response:
        """Watch the custom resources that match the field selector after version conversion.

        An object that starts to match is sent as ADDED. An object that stops matching is sent as DELETED.
        """
        events = await context.services.list_watch.watch(
            context.target, _query_without_field_selector(context), expires=context.request.user.expires
        )
        return Response(events=DerivedEvents(self._events(events), events))

    async def _page(self, context: RequestContext) -> tuple[Sequence[bytes], JsonObject]:
        response = await context.services.list_watch.list(
            context.target, _query_without_field_selector(context)
        )
        items = list[bytes]()
        metadata = without_items(response)["metadata"]
        metadata.pop("remainingItemCount", None)
        async for batch in item_batches(response):
            items += compress(batch, await self._matches(list(map(msgspec.json.decode, batch))))
        return items, metadata

    async def _events(self, events: Events) -> Events:
        try:
            async for batch in events:
                if selected := [matching for item in batch if (matching := await self._event(item))]:
                    yield selected
                del batch, selected  # An idle watch must not keep its last events in memory.
        finally:
            await close(events)

    async def _event(self, item: Event) -> Event | None:
        if not isinstance(item.line, WatchEvent):
            return item
        states = [entry.raw for entry in (item.line.previous, item.line.entry) if entry is not None]
        async with self.view.watch_slots:
            matches = await self._matches([msgspec.json.decode(form) for form in states])
        if not any(matches):
            return None
        if all(matches):
            return item
        if matches[-1]:
            return Event("ADDED", item.raw, None, item.source_bytes)
        return Event("DELETED", with_revision(states[0], item.line.entry.revision), None, item.source_bytes)

    async def _matches(self, stored: list[JsonObject]) -> Sequence[bool]:
        paths = field_selectors.paths_of(self.view.resource)
        return [
            self.matcher.matches({label: _text(tree, paths[label]) for label in self.matcher.keys})
            for tree in await self.view.convert(stored, self.view.resource.api_version)
        ]


def _query_without_field_selector(context: RequestContext) -> Mapping[str, str]:
    return {**context.query, "fieldSelector": ""}


def _text(value: Any, path: Sequence[str]) -> str:
    for name in path:
        value = value.get(name) if isinstance(value, dict) else None
    if value is None:
        return ""
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()

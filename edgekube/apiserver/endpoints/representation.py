"""Alternate representations: Table, PartialObjectMetadata and their lists (meta.k8s.io/v1)."""

from collections.abc import Callable
from datetime import datetime

import msgspec

from edgekube.api.errors import BadRequest
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache.lists import END, MAX_BATCH_BYTES, MAX_BATCH_ITEMS, item_batches, without_items
from edgekube.apiserver.cache.watch_stream import close, event
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.apiserver.printers import printer_of
from edgekube.lib.json_types import JsonObject

META = "meta.k8s.io/v1"
INCLUDES = ("", "Metadata", "Object", "None")
LISTS = frozenset({"list", "deletecollection"})


class ResponseTransformer:
    """Transforms responses as the Accept header's `as=…` asks for."""

    def __init__(self, now: Callable[[], datetime]) -> None:
        self._now = now

    async def present(self, context: RequestContext, response: Response) -> Response:
        """Return the transformed response; a Status stays as it is."""
        transform = context.media.transform
        include = context.query.get("includeObject", "")
        if include not in INCLUDES:
            raise BadRequest(f'unrecognized includeObject value: "{include}"')
        row = context.target.row
        version = f"meta.k8s.io/{context.media.version}"
        if response.events is not None:
            response.events = self._events(row, response.events, transform, include, version=version)
            return response

        def shape(tree: JsonObject) -> JsonObject:
            return _in_version(
                self._shape(row, tree, transform, include, listed=context.verb in LISTS), version
            )

        is_long = len(response.parts) > MAX_BATCH_ITEMS
        if is_long or (len(response.parts) > 1 and response.length > MAX_BATCH_BYTES):
            needed = (
                printer_of(row).shape if is_long and (transform, include) == ("Table", "") else JsonObject
            )
            return await _shape_in_batches(response, shape, decode=msgspec.json.Decoder(needed).decode)
        if (tree := msgspec.json.decode(response.body)).get("kind") != "Status":
            response.body = msgspec.json.encode(shape(tree))
        return response

    def _shape(
        self, row: AnyResource, tree: JsonObject, transform: str, include: str, *, listed: bool
    ) -> JsonObject:
        items = tree["items"] if listed else [tree]
        if transform == "Table":
            fields = tree["metadata"]
            meta = fields if listed else {"resourceVersion": fields.get("resourceVersion", "")}
            return self.table(row, items, meta, include)
        if not listed:
            return partial_of(tree)
        kind = "PartialObjectMetadataList"
        return {
            "kind": kind,
            "apiVersion": META,
            "metadata": tree["metadata"],
            "items": [partial_of(i) for i in items],
        }

    def table(
        self,
        row: AnyResource,
        items: list[JsonObject],
        metadata: JsonObject,
        include: str,
        *,
        headers: bool = True,
    ) -> JsonObject:
        """Return a Table of objects."""
        printer = printer_of(row)
        now = self._now()
        table: JsonObject = {"kind": "Table", "apiVersion": META, "metadata": metadata}
        table["columnDefinitions"] = [column.tree() for column in printer.columns] if headers else None
        shown = INCLUDE[include]
        table["rows"] = [{"cells": printer.cells(item, now), "object": shown(item)} for item in items]
        return table

    async def _events(
        self, row: AnyResource, events: Events, transform: str, include: str, *, version: str
    ) -> Events:
        headers = True
        try:
            async for batch in events:
                shaped = []
                for item in batch:
                    if item.type == "ERROR":
                        shaped.append(item)
                        continue
                    tree = msgspec.json.decode(item.raw)
                    if transform == "Table":
                        tree = self._table_event(row, item, tree, include, headers=headers)
                        headers = headers and item.type == "BOOKMARK"
                    else:
                        tree = partial_of(tree)
                    shaped.append(event(item.type, msgspec.json.encode(_in_version(tree, version))))
                yield shaped
        finally:
            await close(events)

    def _table_event(
        self, row: AnyResource, happened: Event, tree: JsonObject, include: str, *, headers: bool
    ) -> JsonObject:
        """Return one event's Table; a bookmark's has one row without cells that carries the metadata."""
        meta = {"resourceVersion": tree["metadata"].get("resourceVersion", "")}
        if happened.type != "BOOKMARK":
            return self.table(row, [tree], meta, include, headers=headers)
        rows = [{"cells": [None] * len(printer_of(row).columns), "object": partial_of(tree)}]
        return {
            "kind": "Table",
            "apiVersion": META,
            "metadata": meta,
            "columnDefinitions": None,
            "rows": rows,
        }


async def _shape_in_batches(
    listed: Response, shape: Callable[[JsonObject], JsonObject], *, decode: Callable[[bytes], JsonObject]
) -> Response:
    """Transform a long list, of which only a few items are decoded at a time."""
    empty = without_items(listed)
    parts = []
    async for items in item_batches(listed):
        some = shape({**empty, "items": list(map(decode, items))})
        parts.append(msgspec.json.encode(some.get("rows") or some["items"])[1:-1])
    parts[0] = msgspec.json.encode(shape(empty)).removesuffix(END) + parts[0]
    parts[-1] += END
    return Response(body=parts)


def _in_version(shaped: JsonObject, version: str) -> JsonObject:
    """Return a representation in a version of meta.k8s.io; v1beta1 differs from v1 in its name only."""
    if version != META:
        for tree in (shaped, *shaped.get("items", ()), *(row["object"] for row in shaped.get("rows", ()))):
            if tree and tree.get("apiVersion") == META:
                tree["apiVersion"] = version
    return shaped


def partial_of(tree: JsonObject) -> JsonObject:
    """Return an object's metadata as PartialObjectMetadata."""
    return {"kind": "PartialObjectMetadata", "apiVersion": META, "metadata": tree["metadata"]}


def _row_metadata(tree: JsonObject) -> JsonObject | None:
    """Without managedFields, which no column shows: reading them takes kubectl most of its time."""
    tree["metadata"].pop("managedFields", None)
    return partial_of(tree)


def _nothing(_tree: JsonObject) -> JsonObject | None:
    return None


def _whole(tree: JsonObject) -> JsonObject | None:
    return tree


INCLUDE: dict[str, Callable[[JsonObject], JsonObject | None]] = {
    "": _row_metadata,
    "Metadata": partial_of,
    "Object": _whole,
    "None": _nothing,
}

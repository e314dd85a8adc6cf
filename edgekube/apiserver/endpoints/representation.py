"""Converts responses to a Table, PartialObjectMetadata or PartialObjectMetadataList (meta.k8s.io/v1)."""

from collections.abc import Callable
from datetime import datetime

import msgspec

from edgekube.api.errors import BadRequest
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache.lists import END, MAX_BATCH_BYTES, MAX_BATCH_ITEMS, item_batches, without_items
from edgekube.apiserver.cache.watch_stream import DerivedEvents, close
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.apiserver.printers import printer_of
from edgekube.lib.json_types import JsonObject

META = "meta.k8s.io/v1"
INCLUDES = ("", "Metadata", "Object", "None")
LISTS = frozenset({"list", "deletecollection"})


class ResponseTransformer:
    """Transforms responses according to the `as` parameter of the Accept header."""

    def __init__(self, now: Callable[[], datetime]) -> None:
        self._now = now

    async def present(self, context: RequestContext, response: Response) -> Response:
        """Return the response in the requested representation. A Status is returned unchanged."""
        transform = context.media.transform
        include = context.query.get("includeObject", "")
        if include not in INCLUDES:
            raise BadRequest(f'unrecognized includeObject value: "{include}"')
        resource = context.target.resource
        version = f"meta.k8s.io/{context.media.version}"
        if response.events is not None:
            shaped = self._events(resource, response.events, transform, include, version=version)
            response.events = DerivedEvents(shaped, response.events)
            return response

        def shape(tree: JsonObject) -> JsonObject:
            return _in_version(
                self._shape(resource, tree, transform, include, is_list=context.verb in LISTS), version
            )

        is_long = len(response.parts) > MAX_BATCH_ITEMS
        if is_long or (len(response.parts) > 1 and response.length > MAX_BATCH_BYTES):
            needed = (
                printer_of(resource).shape
                if is_long and (transform, include) == ("Table", "")
                else JsonObject
            )
            return await _shape_in_batches(response, shape, decode=msgspec.json.Decoder(needed).decode)
        if (tree := msgspec.json.decode(response.body)).get("kind") != "Status":
            response.body = msgspec.json.encode(shape(tree))
        return response

    def _shape(
        self, resource: AnyResource, tree: JsonObject, transform: str, include: str, *, is_list: bool
    ) -> JsonObject:
        items = tree["items"] if is_list else [tree]
        if transform == "Table":
            fields = tree["metadata"]
            meta = fields if is_list else {"resourceVersion": fields.get("resourceVersion", "")}
            return self.table(resource, items, meta, include)
        if not is_list:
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
        resource: AnyResource,
        items: list[JsonObject],
        metadata: JsonObject,
        include: str,
        *,
        headers: bool = True,
    ) -> JsonObject:
        """Return a Table with one row for each object.

        Args:
            metadata: The list metadata of the table.
            include: The includeObject parameter, which selects how much of the object each row contains.
            headers: Whether to include the column definitions.
        """
        printer = printer_of(resource)
        now = self._now()
        table: JsonObject = {"kind": "Table", "apiVersion": META, "metadata": metadata}
        table["columnDefinitions"] = [column.tree() for column in printer.columns] if headers else None
        row_object = INCLUDE[include]
        table["rows"] = [{"cells": printer.cells(item, now), "object": row_object(item)} for item in items]
        return table

    async def _events(
        self, resource: AnyResource, events: Events, transform: str, include: str, *, version: str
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
                        tree = self._table_event(resource, item, tree, include, headers=headers)
                        headers = headers and item.type == "BOOKMARK"
                    else:
                        tree = partial_of(tree)
                    shaped.append(item.converted(_in_version(tree, version)))
                tree = None
                yield shaped
                del batch, shaped, item  # An idle watch must not keep its last events in memory.
        finally:
            await close(events)

    def _table_event(
        self, resource: AnyResource, item: Event, tree: JsonObject, include: str, *, headers: bool
    ) -> JsonObject:
        """Return the Table object for a watch event.

        The Table for a BOOKMARK event has one row, which holds the object's metadata and only empty cells.
        """
        meta = {"resourceVersion": tree["metadata"].get("resourceVersion", "")}
        if item.type != "BOOKMARK":
            return self.table(resource, [tree], meta, include, headers=headers)
        rows = [{"cells": [None] * len(printer_of(resource).columns), "object": partial_of(tree)}]
        return {
            "kind": "Table",
            "apiVersion": META,
            "metadata": meta,
            "columnDefinitions": None,
            "rows": rows,
        }


async def _shape_in_batches(
    response: Response, shape: Callable[[JsonObject], JsonObject], *, decode: Callable[[bytes], JsonObject]
) -> Response:
    """Convert a long list response, for example to a Table, decoding a few items at a time."""
    empty = without_items(response)
    parts = []
    async for items in item_batches(response):
        batch = shape({**empty, "items": list(map(decode, items))})
        parts.append(msgspec.json.encode(batch.get("rows") or batch["items"])[1:-1])
    parts[0] = msgspec.json.encode(shape(empty)).removesuffix(END) + parts[0]
    parts[-1] += END
    return Response(body=parts)


def _in_version(shaped: JsonObject, version: str) -> JsonObject:
    """Set the apiVersion of a Table or PartialObjectMetadata response to `version`.

    No other conversion is needed, because meta.k8s.io/v1beta1 and v1 have the same fields.
    """
    if version != META:
        for tree in (shaped, *shaped.get("items", ()), *(row["object"] for row in shaped.get("rows", ()))):
            if tree and tree.get("apiVersion") == META:
                tree["apiVersion"] = version
    return shaped


def partial_of(tree: JsonObject) -> JsonObject:
    """Return an object's metadata as PartialObjectMetadata."""
    return {"kind": "PartialObjectMetadata", "apiVersion": META, "metadata": tree["metadata"]}


def _row_metadata(tree: JsonObject) -> JsonObject | None:
    """Return the metadata for a table row, without managedFields.

    No column shows them, and kubectl would spend most of its time parsing them.
    """
    tree["metadata"].pop("managedFields", None)
    return partial_of(tree)


def _no_object(_tree: JsonObject) -> JsonObject | None:
    return None


def _whole_object(tree: JsonObject) -> JsonObject | None:
    return tree


INCLUDE: dict[str, Callable[[JsonObject], JsonObject | None]] = {
    "": _row_metadata,
    "Metadata": partial_of,
    "Object": _whole_object,
    "None": _no_object,
}

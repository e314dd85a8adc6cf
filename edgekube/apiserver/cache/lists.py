"""
Bodies of lists: a part for each item, so that a long one is never copied or decoded as a whole.

Kind and apiVersion, with which all items begin, are in the separator between the parts: leaving them out costs nothing.
"""

from collections.abc import AsyncIterator, Iterable, Sequence

import msgspec

from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.cache import CacheEntry, WatchCache
from edgekube.lib.json_types import JsonObject
from edgekube.lib.time_budget import TimeBudget

ITEMS = b'"items":['
END = b"]}"
MAX_BATCH_ITEMS = 64
MAX_BATCH_BYTES = 256 << 10
"""The size of a batch bounds the memory for decoded items, and the size of a request to a conversion webhook."""


def list_of(row: AnyResource, items: Iterable[bytes], *, metadata: JsonObject | None = None) -> Response:
    """Return a `…List` of encoded objects."""
    return _list(row, list(items), metadata=metadata or {})


def list_of_entries(
    row: AnyResource, entries: Sequence[CacheEntry], *, cache: WatchCache, metadata: JsonObject
) -> Response:
    """Return a `…List` of objects from `cache`; those of a custom resource may be stored in several versions."""
    type_meta = _type_meta(row)
    parts = cache.members_of(entries) if entries and entries[0].type_meta == type_meta else None
    if parts is None:
        return list_of(row, [entry.raw for entry in entries], metadata=metadata)
    return _list(row, parts, metadata=metadata, type_meta=type_meta)


def _list(row: AnyResource, parts: list[bytes], *, metadata: JsonObject, type_meta: bytes = b"") -> Response:
    empty = {"kind": row.list_kind, "apiVersion": row.api_version, "metadata": metadata, "items": ()}
    parts[:1] = [b"".join((msgspec.json.encode(empty).removesuffix(END), type_meta, *parts[:1]))]
    parts[-1] += END
    return Response(body=parts, separator=b"," + type_meta)


def _type_meta(row: AnyResource) -> bytes:
    return msgspec.json.encode({"kind": row.kind, "apiVersion": row.api_version})[:-1] + b","


def without_items(listed: Response) -> JsonObject:
    """Return kind, apiVersion and metadata of a list."""
    tree: JsonObject = msgspec.json.decode(listed.parts[0].partition(ITEMS)[0] + ITEMS + END)
    return tree


async def item_batches(listed: Response) -> AsyncIterator[Sequence[bytes]]:
    """Yield the encoded items of a list in batches. The caller's work on them counts against a time budget."""
    parts = list(listed.parts)
    type_meta = listed.separator[1:]
    parts[0] = parts[0].partition(ITEMS + type_meta)[2]
    parts[-1] = parts[-1].removesuffix(END)
    budget = TimeBudget()
    batch: list[bytes] = []
    batch_bytes = 0
    for part in parts if parts[0] else ():
        await budget.checkpoint()
        batch.append(type_meta + part)
        batch_bytes += len(part)
        if len(batch) == MAX_BATCH_ITEMS or batch_bytes >= MAX_BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch


async def without_item_types(listed: Response, row: AnyResource) -> Response:
    """Return a list whose items have no kind and apiVersion, as Kubernetes writes those of built-in kinds."""
    if type_meta := listed.separator[1:]:
        assert isinstance(listed.parts, list)
        listed.parts[0] = listed.parts[0].replace(ITEMS + type_meta, ITEMS + b"{", 1)
        return Response(body=listed.parts, separator=b",{")
    items = [_untyped(item) async for some in item_batches(listed) for item in some]
    return list_of(row, items, metadata=without_items(listed)["metadata"])


def _untyped(item: bytes) -> bytes:
    members = msgspec.json.decode(item, type=dict[str, msgspec.Raw])
    return msgspec.json.encode(
        {name: members[name] for name in members if name not in {"kind", "apiVersion"}}
    )

"""Encodes objects, lists and watch events of built-in kinds in the Kubernetes protobuf format."""

import asyncio
import struct
from collections.abc import Callable, Sequence

import msgspec

from edgekube.api.protobuf.encode import Encoder, TypeMeta, envelope, item_as_body
from edgekube.apiserver.base.codec import field_table
from edgekube.apiserver.base.negotiation import PROTOBUF, not_acceptable
from edgekube.apiserver.base.request import JSON, Events, Response
from edgekube.apiserver.cache import CacheEntry
from edgekube.apiserver.cache.lists import END, EntryList, part_as_list
from edgekube.apiserver.cache.watch_stream import DerivedEvents, WatchStream, reframed
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.lib.formats.protobuf import write_bytes
from edgekube.lib.time_budget import TimeBudget

STREAM = f"{PROTOBUF};stream=watch"
ITEMS_FIELD = 2
"""The number of the field `items` in every list."""
MAX_ITEM_CACHE_BYTES = 16 << 20
"""The memory for encoded list items. It holds about 3,500 running pods."""
ITEM_OVERHEAD_BYTES = 250
ITEM_CACHE_SECONDS = 300.0
"""The time after which the encoded list items are freed, including those of deleted objects."""


class ProtobufConverter:
    """Converts the JSON responses of one API server to protobuf."""

    def __init__(self) -> None:
        self._encoder = Encoder(field_table())
        self._items = _ItemCache()

    async def convert(self, context: RequestContext, response: Response) -> Response:
        """Convert a response. If its kind has no protobuf form, keep the JSON for a client that accepts it.

        Raises:
            NotAcceptable: The kind has no protobuf form, and the client does not accept JSON.
        """
        if response.events is not None:
            resource = context.target.resource
            if context.media.transform or field_table().has_kind(resource.api_version, resource.kind):
                response.events = self._events(response.events)
                response.content_type = STREAM
                return response
        else:
            first = response.parts[0] + END if len(response.parts) > 1 else response.parts[0] or b"{}"
            meta = msgspec.json.decode(first, type=TypeMeta)
            if field_table().has_kind(meta.api_version, meta.kind):
                write = self._encoder.fields_writer(meta)
                fields = [write(first), *await self._further_items(response, write)]
                return Response(
                    code=response.code,
                    body=envelope(meta, fields),
                    content_type=PROTOBUF,
                    headers=response.headers,
                    separator=b"",
                )
        if not context.media.fallback and response.content_type == JSON:
            raise not_acceptable()
        return response

    async def _further_items(self, response: Response, write: Callable[[bytes], bytes]) -> Sequence[bytes]:
        """Encode the parts of a list response that follow the first one.

        Each part is encoded as a list of its own, because a protobuf decoder concatenates repeated fields.
        """
        entries = response.entries if isinstance(response, EntryList) else None
        items = []
        budget = TimeBudget()
        for index in range(1, len(response.parts)):
            item = self._items.get(entries[index]) if entries else None
            if item is None:
                await budget.checkpoint()
                item = write(part_as_list(response, index))
                if entries:
                    self._items.add(entries[index], item)
            items.append(item)
        return items

    def _events(self, plain: Events) -> Events:
        if isinstance(plain, WatchStream):
            plain.reframe(self._frame)
            return plain
        return DerivedEvents(reframed(plain, self._frame), plain)

    def _frame(self, kind: str, source: bytes | CacheEntry) -> bytes:
        """Encode a watch event as a four-byte length followed by a WatchEvent message."""
        body = self._entry_body(source) if isinstance(source, CacheEntry) else self._encoder.encode(source)
        message = write_bytes(1, kind.encode()) + write_bytes(2, write_bytes(1, body))
        return struct.pack(">I", len(message)) + message

    def _entry_body(self, entry: CacheEntry) -> bytes:
        """Encode the object of an initial event. Informers request these instead of a list (KEP-3157)."""
        meta = msgspec.json.decode(entry.type_meta + b'"metadata":{}}', type=TypeMeta)
        item = self._items.get(entry)
        if item is None:
            item = write_bytes(ITEMS_FIELD, self._encoder.fields_writer(meta)(entry.raw))
            self._items.add(entry, item)
        return item_as_body(meta, item)


class _ItemCache:
    """Holds the encoded objects of recent lists and initial events, which controllers request repeatedly.

    A full cache accepts no further items until it expires. If it evicted the oldest ones instead, a list that
    is larger than the cache would never find any of its items.
    """

    def __init__(self) -> None:
        self._items: dict[tuple[bytes, str, str], tuple[int, bytes]] = {}
        """The revision and the encoding of each object, by its kind, namespace and name."""
        self._size = 0

    def get(self, entry: CacheEntry) -> bytes | None:
        found = self._items.get((entry.type_meta, entry.namespace, entry.name))
        return found[1] if found is not None and found[0] == entry.revision else None

    def add(self, entry: CacheEntry, item: bytes) -> None:
        key = (entry.type_meta, entry.namespace, entry.name)
        replaced = self._items.get(key)
        size = self._size + len(item) + (-len(replaced[1]) if replaced else ITEM_OVERHEAD_BYTES)
        if size > MAX_ITEM_CACHE_BYTES:
            return
        if not self._items:
            asyncio.get_running_loop().call_later(ITEM_CACHE_SECONDS, self._expire)
        self._items[key] = (entry.revision, item)
        self._size = size

    def _expire(self) -> None:
        self._items.clear()
        self._size = 0

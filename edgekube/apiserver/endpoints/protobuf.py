"""Responses in Kubernetes' protobuf encoding: objects, lists and watches of built-in kinds."""

import struct
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise

import msgspec

from edgekube.api import protobuf
from edgekube.api.protobuf.encode import encode_fields, encode_parts
from edgekube.apiserver.base.codec import field_table
from edgekube.apiserver.base.negotiation import PROTOBUF, not_acceptable
from edgekube.apiserver.base.request import JSON, Events, Response
from edgekube.apiserver.cache.watch_stream import WatchStream, reframed
from edgekube.lib.formats.protobuf import write_bytes
from edgekube.lib.json_types import JsonObject
from edgekube.lib.time_budget import TimeBudget

STREAM = f"{PROTOBUF};stream=watch"


def encodable(api_version: str, kind: str) -> bool:
    """Whether a kind has a protobuf encoding."""
    return field_table().message_of(api_version, kind) is not None


async def answer(response: Response, *, fallback: bool) -> Response:
    """Return the response in protobuf; in JSON for kinds without it, if the client accepts that."""
    count = len(response.parts)
    slices = map(bytes, response.slices(count or 1))
    tree = msgspec.json.decode(next(slices, b"{}") + (b"]}" if count > 1 else b""))
    if encodable(str(tree.get("apiVersion", "")), str(tree.get("kind", ""))):
        more = await _further_items(slices, {"apiVersion": tree["apiVersion"], "kind": tree["kind"]})
        response.parts = encode_parts(tree, more, table=field_table())
        response.separator = b""
        response.content_type = PROTOBUF
    elif not fallback and response.content_type == JSON:
        raise not_acceptable()
    return response


async def _further_items(slices: Iterator[bytes], identity: JsonObject) -> Sequence[bytes]:
    """Encode the slices of a list after its first: each begins with a comma, and the last one closes the list."""
    found = []
    budget = TimeBudget()
    for some, following in pairwise(chain(slices, [b""])):
        await budget.checkpoint()
        items = msgspec.json.decode(b'{"items":[' + some[1:] + (b"]}" if following else b""))
        found.append(encode_fields(identity | items, table=field_table()))
    return found


def encoded(tree: JsonObject) -> bytes:
    """Return an object in its envelope."""
    return protobuf.encode(tree, table=field_table())


def events(plain: Events) -> Events:
    """Return a watch with protobuf frames."""
    if isinstance(plain, WatchStream):
        plain.reframe(_frame)
        return plain
    return reframed(plain, _frame)


def _frame(kind: str, raw: bytes) -> bytes:
    """Return four bytes of length, then a WatchEvent that holds the object's envelope."""
    extension = write_bytes(1, encoded(msgspec.json.decode(raw)))
    message = write_bytes(1, kind.encode()) + write_bytes(2, extension)
    return struct.pack(">I", len(message)) + message

"""
Entries of the watch cache: an object's JSON, and the few fields that selectors need.

Objects are stored without resourceVersion, for it is known only after the write; the cached bytes
have it as the first member of metadata, put there without decoding the object.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import msgspec

from edgekube.api.resource import Key
from edgekube.store.base import Record

METADATA = b'"metadata":'
VERSION = b'"resourceVersion":"'
_NO_OBJECT = str | int | float | bool | list[Any] | None


class CacheEntry(msgspec.Struct, frozen=True, gc=False):
    """One object at `revision`."""

    namespace: str
    name: str
    uid: str
    labels: Mapping[str, str]
    fields: Mapping[str, str]
    """The selectable fields of the kind; always with metadata.name and metadata.namespace."""
    revision: int
    created: int
    """The revision at which it was created."""
    type_meta: bytes
    """The beginning of its JSON, up to metadata: kind and apiVersion, which items of lists do not have."""
    members: bytes
    """The rest of it."""

    @property
    def raw(self) -> bytes:
        """The whole object as JSON, with its resourceVersion."""
        return self.type_meta + self.members

    def at(self, revision: int) -> "CacheEntry":
        """Return the same object with another resourceVersion."""
        members = with_revision(self.raw, revision)[len(self.type_meta) :]
        return msgspec.structs.replace(self, revision=revision, members=members)

    @property
    def key(self) -> Key:
        """The object's name within its resource."""
        return Key(self.namespace, self.name)

    @property
    def path(self) -> str:
        """`namespace/name`, or `name`: the key after the resource's prefix; entries are listed in its order."""
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


Decode = Callable[[Record], CacheEntry]
"""Makes an entry of a stored record; raises msgspec.MsgspecError when it is not such an object."""


@dataclass(frozen=True, slots=True)
class SelectableField:
    """A field selector's path (`spec.nodeName`), and the value it matches when the field is absent."""

    path: str
    absent: str = ""
    instead: str = ""
    """The place of another field, whose value counts when this one is not there."""


class _Metadata(msgspec.Struct, frozen=True):
    name: str = ""
    namespace: str = ""
    uid: str = ""
    labels: dict[str, str] | None = None


def entry_decoder(selectable: Mapping[str, SelectableField] | None = None) -> Decode:
    """
    Return a decoder that reads metadata and the selectable fields and skips the rest of the object.

    `selectable` maps field labels to their places; metadata.name and metadata.namespace need not be
    told. Booleans read as `true` and `false`.
    """
    selectable = selectable or {}
    places = {
        label: (_attributes(field.path), field.absent, _attributes(field.instead))
        for label, field in selectable.items()
    }
    paths = [path.split(".") for field in selectable.values() for path in (field.path, field.instead) if path]
    decoder = msgspec.json.Decoder(_partial(tuple(tuple(path) for path in paths if path[0] != "metadata")))

    shared = lru_cache(256)(lambda value: value)
    """Most values are those of many other objects."""
    last_labels: Mapping[str, str] = {}

    def decode(record: Record) -> CacheEntry:
        nonlocal last_labels
        head = decoder.decode(record.value)
        meta = head.metadata
        fields = {"metadata.name": meta.name, "metadata.namespace": shared(meta.namespace)}
        for label, (path, absent, instead) in places.items():
            fields[label] = shared(_text(head, path) or absent or _text(head, instead))
        if (meta.labels or {}) != last_labels:
            last_labels = meta.labels or {}
        raw = with_revision(record.value, record.revision)
        start = raw.index(METADATA)
        return CacheEntry(
            namespace=fields["metadata.namespace"],
            name=meta.name,
            uid=meta.uid,
            labels=last_labels,
            fields=fields,
            revision=record.revision,
            created=record.create_revision,
            type_meta=shared(raw[:start]),
            members=raw[start:],
        )

    return decode


@lru_cache(maxsize=128)
def _partial(paths: tuple[tuple[str, ...], ...]) -> Any:
    """Return a Struct type that has metadata and the members named by `paths`; most kinds share a few."""
    return msgspec.defstruct("Partial", [("metadata", _Metadata), *_members(paths)], frozen=True)


def _members(paths: Iterable[Sequence[str]]) -> list[tuple[str, Any, Any]]:
    """Return fields that take any value: an object may be older than its schema, and must not vanish for that."""
    below: dict[str, list[Sequence[str]]] = {}
    for path in paths:
        below.setdefault(path[0], []).append(path[1:])
    members: list[tuple[str, Any, Any]] = []
    for name, rest in below.items():
        inner = [path for path in rest if path]
        kind = msgspec.defstruct("Part", _members(inner), frozen=True) | _NO_OBJECT if inner else Any
        members.append((_attribute(name), kind, msgspec.field(default=None, name=name)))
    return members


def _attribute(name: str) -> str:
    """Return an identifier for a member, whose own name may be anything."""
    return f"member_{name.encode().hex()}"


def _attributes(path: str) -> Sequence[str]:
    return [_attribute(name) for name in path.split(".")]


def _text(node: Any, attributes: Sequence[str]) -> str:
    for name in attributes:
        node = getattr(node, name, None)
        if node is None:
            return ""
    if type(node) is str:
        return node
    if type(node) is float and node.is_integer():
        return str(int(node))
    return "" if isinstance(node, (dict, list)) else str(node).lower()


def with_revision(value: bytes, revision: int) -> bytes:
    """
    Return an object's JSON with `metadata.resourceVersion` set to `revision`.

    When metadata is the first member that is an object, as in everything that we encode, this costs
    a copy of the bytes; a resourceVersion put there by this function before is replaced. Any other
    order or spacing is decoded one level deep.
    """
    inner = value.find(b"{", 1) + 1
    if value[inner - len(METADATA) - 1 : inner - 1] != METADATA:
        return _decoded(value, revision)
    rest = inner
    if value.startswith(VERSION, inner):
        rest = value.index(b'"', inner + len(VERSION)) + 1
        if value[rest : rest + 1] == b",":
            rest += 1
    comma = b"" if value[rest : rest + 1] == b"}" else b","
    return b"".join((value[:inner], VERSION, b"%d" % revision, b'"', comma, value[rest:]))


def _decoded(value: bytes, revision: int) -> bytes:
    members = msgspec.json.decode(value, type=dict[str, msgspec.Raw])
    metadata = msgspec.json.decode(members.get("metadata", b"{}"), type=dict[str, msgspec.Raw])
    metadata.pop("resourceVersion", None)
    first = {"resourceVersion": msgspec.Raw(b'"%d"' % revision), **metadata}
    head = {name: members.pop(name) for name in ("kind", "apiVersion") if name in members}
    members.pop("metadata", None)
    return msgspec.json.encode({**head, "metadata": first, **members})

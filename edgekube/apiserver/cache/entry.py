"""Defines watch cache entries, which hold an object's JSON and its selectable fields.

Objects are stored without a resourceVersion, because that value is known only after the write. The cache
inserts the resourceVersion as the first field of `metadata`, without decoding the object.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from sys import getsizeof
from typing import Any

import msgspec

from edgekube.api.resource import Key
from edgekube.apiserver.cache.footprint import LABEL_BYTES, footprint_of
from edgekube.apiserver.store.base import Record
from edgekube.lib.text_cache import cache_short_texts

METADATA = b'"metadata":'
VERSION = b'"resourceVersion":"'
_NO_OBJECT = str | int | float | bool | list[Any] | None


class CacheEntry(msgspec.Struct, frozen=True, gc=False):
    """One cached object, as it was at `revision`."""

    namespace: str
    name: str
    uid: str
    labels: Mapping[str, str]
    fields: Mapping[str, str]
    """The values of the selectable fields. They always include metadata.name and metadata.namespace."""
    revision: int
    created: int
    """The revision at which the object was created."""
    type_meta: bytes
    """The JSON before metadata, which holds kind and apiVersion. List items omit this part."""
    members: bytes
    """The rest of the JSON, starting with metadata."""
    footprint: int
    """The memory for the object in the whole server, in bytes."""

    @property
    def weight(self) -> int:
        """The memory for this entry's content, in bytes. It is what an outdated version still occupies."""
        return len(self.members) + len(self.labels) * LABEL_BYTES + sum(map(getsizeof, self.fields.values()))

    @property
    def raw(self) -> bytes:
        """The whole object as JSON, with its resourceVersion."""
        return self.type_meta + self.members

    def at(self, revision: int) -> "CacheEntry":
        """Return a copy of this watch cache entry whose resourceVersion is `revision`."""
        members = with_revision(self.raw, revision)[len(self.type_meta) :]
        return msgspec.structs.replace(self, revision=revision, members=members)

    @property
    def key(self) -> Key:
        """The namespace and name of the object."""
        return Key(self.namespace, self.name)

    @property
    def path(self) -> str:
        """The store key without the resource prefix: `namespace/name` or `name`. Lists are sorted by it."""
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


Decode = Callable[[Record], CacheEntry]
"""A function that converts a stored record to an entry. It raises msgspec.MsgspecError for an invalid one."""


@dataclass(frozen=True, slots=True)
class SelectableField:
    """A field that field selectors can match, such as `spec.nodeName`.

    `absent` is the value to use if the object does not have the field.
    """

    path: str
    absent: str = ""
    fallback_path: str = ""
    """The path of another field whose value is used if this field is missing."""


class _Metadata(msgspec.Struct, frozen=True):
    name: str = ""
    namespace: str = ""
    uid: str = ""
    labels: dict[str, str] | None = None


def entry_decoder(selectable: Mapping[str, SelectableField] | None = None) -> Decode:
    """Return a decoder that reads only the metadata and the selectable fields of an object.

    Args:
        selectable: Maps field selector labels to fields. metadata.name and metadata.namespace are always
            included. Boolean values become `true` and `false`.
    """
    selectable = selectable or {}
    field_paths = {
        label: (_attributes(field.path), field.absent, _attributes(field.fallback_path))
        for label, field in selectable.items()
    }
    paths = [
        path.split(".") for field in selectable.values() for path in (field.path, field.fallback_path) if path
    ]
    decoder = msgspec.json.Decoder(
        _partial_struct(tuple(tuple(path) for path in paths if path[0] != "metadata"))
    )

    intern_type = lru_cache(8)(bytes)
    intern = cache_short_texts(256)(str)
    """Interns values to save memory, because most of them occur in many objects."""
    last_labels: Mapping[str, str] = {}

    def decode(record: Record) -> CacheEntry:
        nonlocal last_labels
        head = decoder.decode(record.value)
        meta = head.metadata
        fields = {"metadata.name": meta.name, "metadata.namespace": intern(meta.namespace)}
        for label, (path, absent, fallback_path) in field_paths.items():
            fields[label] = intern(_field_value(head, path) or absent or _field_value(head, fallback_path))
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
            type_meta=intern_type(raw[:start]),
            members=raw[start:],
            footprint=footprint_of(raw),
        )

    return decode


@lru_cache(maxsize=128)
def _partial_struct(paths: tuple[tuple[str, ...], ...]) -> Any:
    """Return a msgspec Struct type that decodes only metadata and the fields in `paths`.

    Most kinds have the same paths, so only a few such types are needed.
    """
    return msgspec.defstruct("Partial", [("metadata", _Metadata), *_members(paths)], frozen=True)


def _members(paths: Iterable[Sequence[str]]) -> list[tuple[str, Any, Any]]:
    """Return msgspec Struct field definitions for the given field paths.

    The fields accept values of any type. An object may have been stored before its schema changed, and a type
    error must not make that object disappear from the cache.
    """
    children: dict[str, list[Sequence[str]]] = {}
    for path in paths:
        children.setdefault(path[0], []).append(path[1:])
    members: list[tuple[str, Any, Any]] = []
    for name, rest in children.items():
        inner = [path for path in rest if path]
        kind = msgspec.defstruct("Part", _members(inner), frozen=True) | _NO_OBJECT if inner else Any
        members.append((_attribute(name), kind, msgspec.field(default=None, name=name)))
    return members


def _attribute(name: str) -> str:
    """Return a valid Python identifier for a JSON member name, which may contain any character."""
    return f"member_{name.encode().hex()}"


def _attributes(path: str) -> Sequence[str]:
    return [_attribute(name) for name in path.split(".")]


def _field_value(node: Any, attributes: Sequence[str]) -> str:
    """Return the value at an attribute path as a field selector string, or "" if it is missing."""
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
    """Return an object's JSON with `metadata.resourceVersion` set to `revision`.

    In JSON that the API server has encoded, `metadata` is the first nested object. In that case, the
    resourceVersion is inserted without decoding, and it replaces any value that this function inserted
    earlier. For JSON with a different field order or spacing, the top-level fields are decoded first.
    """
    inner = value.find(b"{", 1) + 1
    if value[inner - len(METADATA) - 1 : inner - 1] != METADATA:
        return _with_revision_by_decoding(value, revision)
    rest = inner
    if value.startswith(VERSION, inner):
        rest = value.index(b'"', inner + len(VERSION)) + 1
        if value[rest : rest + 1] == b",":
            rest += 1
    comma = b"" if value[rest : rest + 1] == b"}" else b","
    return b"".join((value[:inner], VERSION, b"%d" % revision, b'"', comma, value[rest:]))


def _with_revision_by_decoding(value: bytes, revision: int) -> bytes:
    members = msgspec.json.decode(value, type=dict[str, msgspec.Raw])
    metadata = msgspec.json.decode(members.get("metadata", b"{}"), type=dict[str, msgspec.Raw])
    metadata.pop("resourceVersion", None)
    first = {"resourceVersion": msgspec.Raw(b'"%d"' % revision), **metadata}
    head = {name: members.pop(name) for name in ("kind", "apiVersion") if name in members}
    members.pop("metadata", None)
    return msgspec.json.encode({**head, "metadata": first, **members})

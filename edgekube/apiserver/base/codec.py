"""
Decoding of request bodies (JSON, YAML, protobuf) and encoding of stored objects.

Requests come as JSON, YAML or Kubernetes protobuf; what is stored and sent is JSON whose first
members are kind, apiVersion and metadata, so that the resource version can be put in without
decoding (it is known only after the write).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import islice
from typing import Any

import msgspec

from edgekube.api.custom_resources import CustomKind
from edgekube.api.errors import BadRequest, UnsupportedMediaType
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Normalised, Schemas
from edgekube.api.structural.numbers import normalise_numbers
from edgekube.apiserver.base.body_limits import SMALL_BYTES, check_json, check_tree
from edgekube.lib.formats import yaml
from edgekube.lib.formats.decoding import has_more_values
from edgekube.lib.json_types import JsonObject

OBJECT_META = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
ACCEPTED_TYPES = "application/json, application/yaml, application/vnd.kubernetes.protobuf"
MAX_FAULTS = 100
MAX_SHOWN_PATH = 2048
"""Duplicate and unknown fields that are named (as by sigs.k8s.io/json), and characters of the way to each."""
MAX_YAML_VALUES = 20_000
"""Of an answer in block style, which costs a hundred times as much as JSON."""


class DecodingError(BadRequest):
    """Values of the wrong type, or unknown or duplicate fields with fieldValidation=Strict; `why` names them."""

    def __init__(self, message: str, why: str) -> None:
        super().__init__(message)
        self.why = why


class DuplicateFieldBody(JsonObject):
    """A decoded body with duplicate fields; the last value counts."""

    duplicates: Sequence[str] = ()
    """One message for each duplicate."""
    yaml: bool = False
    members: "_Members | None" = None
    """A JSON body as it was written."""

    def with_unknown(self, paths: Iterable[str]) -> Sequence[str]:
        """Return the messages of duplicate and of unknown fields, in the order of a JSON body (sigs.k8s.io/json)."""
        return list(dict.fromkeys(islice(_faults(self.members, "", frozenset(paths)), MAX_FAULTS)))

    def strictly(self) -> Sequence[str]:
        """Return the duplicates as strict decoding words them."""
        if self.yaml and self.duplicates:
            return ["yaml: unmarshal errors:\n  " + "\n  ".join(self.duplicates)]
        return self.duplicates


NO_DUPLICATES = DuplicateFieldBody()


def from_json(body: bytes) -> Any:
    """Decode JSON; raises BadRequest or RequestEntityTooLarge."""
    check_json(body)
    try:
        tree = msgspec.json.decode(body)
        if len(body) > SMALL_BYTES:
            check_tree(tree)
        # What says each field once is, without its blanks, as long as what it says: that spares the search.
        if not isinstance(tree, dict) or (said := len(msgspec.json.encode(tree))) == len(body):
            return tree
        if said == len(msgspec.json.format(body, indent=-1)):
            return tree
        return _with_duplicates(tree, body)
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadRequest(f"error decoding: json parse error: {error}") from error


def _sent(tree: JsonObject, duplicates: Sequence[str], *, yaml: bool = False) -> JsonObject:
    if not duplicates:
        return tree
    sent = DuplicateFieldBody(tree)
    sent.duplicates = duplicates
    sent.yaml = yaml
    return sent


class _Members(tuple[tuple[str, Any], ...]):
    """Names and values of a JSON object, repeated names included."""

    __slots__ = ()


def _with_duplicates(tree: JsonObject, body: bytes) -> JsonObject:
    import json  # noqa: PLC0415 - the quick decoder cannot tell

    repeats = False

    def pairs(found: list[tuple[str, Any]]) -> _Members:
        nonlocal repeats
        repeats = repeats or len(dict(found)) < len(found)
        return _Members(found)

    members = json.loads(body, object_pairs_hook=pairs)
    if not repeats:
        return tree
    sent = DuplicateFieldBody(tree)
    sent.members = members
    sent.duplicates = sent.with_unknown(())
    return sent


def _faults(node: Any, path: str, unknown: frozenset[str]) -> Iterator[str]:
    if isinstance(node, _Members):
        seen = set()
        for name, value in node:
            here = f"{path}.{name}" if path else name
            if here in unknown:
                yield f'unknown field "{here}"'
                continue
            if name in seen:
                yield f'duplicate field "{here}"'
            seen.add(name)
            yield from _faults(value, here[:MAX_SHOWN_PATH], unknown)
    elif isinstance(node, list):
        for number, item in enumerate(node):
            yield from _faults(item, f"{path}[{number}]", unknown)


def plain_json(body: bytes) -> JsonObject | None:
    """Return the object if a body is one in JSON without duplicate fields, as most that is sent as YAML is."""
    try:
        tree = from_json(body) if body.startswith(b"{") else None
    except (BadRequest, UnicodeDecodeError):
        return None
    return None if isinstance(tree, DuplicateFieldBody) else tree


def from_yaml(body: bytes) -> Any:
    """Decode one YAML document, with JSON's types only; raises BadRequest."""
    if (tree := plain_json(body)) is not None:
        return tree
    try:
        tree, duplicates = yaml.load_strict(body)
    except yaml.YamlError as error:
        raise BadRequest(f"error decoding: yaml: {error}") from error
    check_tree(tree)
    told = [f'line {line}: key "{key}" already set in map' for line, key in duplicates[:MAX_FAULTS]]
    return _sent(tree, told, yaml=True) if isinstance(tree, dict) else tree


def from_protobuf(body: bytes) -> Any:
    """Decode an envelope that starts with `k8s` and a zero byte; raises BadRequest."""
    from edgekube.api import protobuf  # noqa: PLC0415 - its tables are only needed for a few commands

    tree = protobuf.decode(body, table=field_table())
    if len(body) > SMALL_BYTES:
        check_tree(tree)
    return tree


@cache
def field_table() -> Any:
    """Return the protobuf field numbers, loaded on first use."""
    from edgekube.api.protobuf import FieldTable  # noqa: PLC0415

    return FieldTable.load()


DECODERS: Mapping[str, Callable[[bytes], Any]] = {
    "": from_json,
    "application/json": from_json,
    "application/yaml": from_yaml,
    "application/vnd.kubernetes.protobuf": from_protobuf,
}


def decode(body: bytes, content_type: str) -> JsonObject:
    """Return the object in `body`; raises BadRequest or UnsupportedMediaType."""
    decoder = DECODERS.get(content_type.partition(";")[0].strip().lower())
    if decoder is None:
        raise UnsupportedMediaType(
            f"the body of the request was in an unknown format - accepted media types include: {ACCEPTED_TYPES}"
        )
    tree = decoder(body)
    if not isinstance(tree, dict):
        raise BadRequest("couldn't get version/kind; json parse error: the body is not an object")
    return tree


def yaml_of(body: bytes) -> bytes:
    """Return JSON as YAML; much of it stays as it is, which is YAML in flow style."""
    if has_more_values(body, MAX_YAML_VALUES):
        return body
    return yaml.dump(msgspec.json.decode(body)).encode()


class Codec:
    """Validates and normalises trees by their kind's schema."""

    def __init__(self, schemas: Schemas) -> None:
        self.schemas = schemas
        self._definitions: dict[tuple[str, str], str | None] = {}

    def definition(self, api_version: str, kind: str) -> str | None:
        """Return the name of a kind's schema."""
        wanted = (api_version, kind)
        if wanted not in self._definitions:
            self._definitions[wanted] = self.schemas.definition_of(api_version, kind)
        return self._definitions[wanted]

    def normalise(
        self, tree: JsonObject, row: AnyResource, validation: str, warnings: list[str]
    ) -> Normalised:
        """
        Return the tree with the fields of its schema; it must be of the row's kind (absent: assumed).

        `validation` is the request's fieldValidation. Raises BadRequest.
        """
        check_kind(tree, row.api_version, row.kind)
        if row.custom is not None:
            return self._custom(tree, row.custom, validation, warnings)
        return self.check(tree, row.api_version, row.kind, validation, warnings)

    def _custom(self, tree: JsonObject, kind: CustomKind, validation: str, warnings: list[str]) -> Normalised:
        """Clean a custom resource: its metadata as everybody's, the rest by its own schema."""

        def prune_metadata(obj: JsonObject) -> list[str]:
            found = self.schemas.normalise(OBJECT_META, obj.get("metadata") or {})
            if found.malformed:
                raise BadRequest(_cannot(tree["apiVersion"], tree["kind"], found.malformed[0].message))
            obj["metadata"] = found.tree
            return [f"metadata.{path}" for path in found.unknown]

        sent = tree
        tree = dict(tree)
        unknown = [*prune_metadata(tree), *kind.prune(tree, prune_metadata)]
        normalise_numbers(tree)
        self._report(sent, unknown, validation, warnings)
        return Normalised(tree, tuple(unknown))

    def report(self, tree: JsonObject, validation: str, warnings: list[str]) -> None:
        """Reject duplicate fields, warn of them, or ignore them, as fieldValidation says; raises BadRequest."""
        if isinstance(tree, DuplicateFieldBody):
            self._report(tree, (), validation, warnings)

    def _report(self, tree: JsonObject, paths: Iterable[str], validation: str, warnings: list[str]) -> None:
        """Reject unknown and duplicate fields, warn of them, or ignore them, as fieldValidation says; raises BadRequest."""
        unknown = [f'unknown field "{path}"' for path in paths]
        twice = tree if isinstance(tree, DuplicateFieldBody) else NO_DUPLICATES
        if validation == "Strict" and (wrong := [*twice.strictly(), *unknown]):
            why = f"strict decoding error: {', '.join(wrong)}"
            raise DecodingError(_cannot(tree.get("apiVersion", ""), tree.get("kind", ""), why), why)
        if validation != "Ignore":
            warnings.extend((*twice.duplicates, *unknown))

    def check(
        self, tree: JsonObject, api_version: str, kind: str, validation: str, warnings: list[str]
    ) -> Normalised:
        """Normalise a tree of any kind in the schemas, e.g. that of a subresource."""
        name = self.definition(api_version, kind)
        if name is None:
            return Normalised(tree)
        found = self.schemas.normalise(name, dict(tree) if isinstance(tree, DuplicateFieldBody) else tree)
        if found.malformed:
            why = found.malformed[0].message
            raise DecodingError(_cannot(api_version, kind, why), why)
        if isinstance(tree, DuplicateFieldBody) and tree.members is not None:
            self._report(_sent(tree, tree.with_unknown(found.unknown)), (), validation, warnings)
        elif found.unknown or isinstance(tree, DuplicateFieldBody):
            self._report(tree, found.unknown, validation, warnings)
        return found


def check_kind(tree: JsonObject, api_version: str, kind: str) -> None:
    """Set kind and apiVersion when absent; raises BadRequest when they differ."""
    sent = tree.setdefault("apiVersion", api_version), tree.setdefault("kind", kind)
    if sent[0] != api_version:
        raise BadRequest(
            f"the API version in the data ({sent[0]}) does not match the expected API version ({api_version})"
        )
    if sent[1] != kind:
        raise BadRequest(_cannot(api_version, str(sent[1]), f"this resource holds {kind}", into=kind))


def _cannot(api_version: str, kind: str, why: str, *, into: str = "") -> str:
    version = api_version.rpartition("/")[2]
    return f'{kind} in version "{version}" cannot be handled as a {into or kind}: {why}'


def encode(tree: JsonObject) -> bytes:
    """Return the stored form: JSON without resourceVersion, identity first."""
    metadata = tree["metadata"]
    if "resourceVersion" in metadata:
        metadata = {name: value for name, value in metadata.items() if name != "resourceVersion"}
    ordered = {"kind": tree["kind"], "apiVersion": tree["apiVersion"], "metadata": None, **tree}
    ordered["metadata"] = metadata
    return msgspec.json.encode(ordered)


def encode_status(status: JsonObject) -> bytes:
    """Return a `Status` as Go's json.Encoder writes it: HTML's signs escaped, and a line feed at the end."""
    body = msgspec.json.encode(status)
    for sign in b"<>&":
        body = body.replace(bytes((sign,)), b"\\u%04x" % sign)
    return body + b"\n"

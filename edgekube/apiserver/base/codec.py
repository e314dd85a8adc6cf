"""Decodes request bodies and encodes objects for storage.

Requests arrive as JSON, YAML or Kubernetes protobuf. Objects are stored and sent as JSON that starts with
kind, apiVersion and metadata. The resourceVersion is known only after the write, and this order allows
inserting it without decoding the object.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import islice
from typing import Any

import msgspec

from edgekube.api.custom_resources import CustomKind
from edgekube.api.errors import BadRequest, UnsupportedMediaType
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Normalized, Schemas
from edgekube.api.structural.numbers import normalize_numbers
from edgekube.apiserver.base.body_limits import SMALL_BYTES, check_json, check_tree
from edgekube.lib.formats import yaml
from edgekube.lib.formats.decoding import MalformedData, decode_json, has_more_values
from edgekube.lib.json_types import JsonObject

OBJECT_META = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
ACCEPTED_TYPES = "application/json, application/yaml, application/vnd.kubernetes.protobuf"
MAX_FIELD_ERRORS = 100
"""The maximum number of duplicate and unknown fields to report, as in sigs.k8s.io/json."""
MAX_REPORTED_PATH_LENGTH = 2048
"""The maximum length of the path of a reported field, in characters."""
MAX_YAML_VALUES = 20_000
"""The maximum number of values in a response in YAML block style, which costs 100 times as much as JSON."""


class DecodingError(BadRequest):
    """A body has values of the wrong type, or violates fieldValidation=Strict.

    Strict validation rejects unknown and duplicate fields. The attribute `why` names the affected fields.
    """

    def __init__(self, message: str, why: str) -> None:
        super().__init__(message)
        self.why = why


class DuplicateFieldBody(JsonObject):
    """A decoded body that had duplicate fields. The last value of each field is used."""

    duplicates: Sequence[str] = ()
    """One message for each duplicate."""
    yaml: bool = False
    members: "_Members | None" = None
    """The members of a JSON body in their original order, including duplicates."""

    def with_unknown(self, paths: Iterable[str]) -> Sequence[str]:
        """Return error messages for a request body's duplicate fields and unknown fields.

        `paths` holds the paths of the unknown fields. The messages are in the order of the JSON body, as in
        sigs.k8s.io/json.
        """
        return list(
            dict.fromkeys(islice(_field_errors(self.members, "", frozenset(paths)), MAX_FIELD_ERRORS))
        )

    def strict_messages(self) -> Sequence[str]:
        """Return the error messages that fieldValidation=Strict reports for duplicate fields."""
        if self.yaml and self.duplicates:
            return ["yaml: unmarshal errors:\n  " + "\n  ".join(self.duplicates)]
        return self.duplicates


NO_DUPLICATES = DuplicateFieldBody()


def from_json(body: bytes) -> Any:
    """Decode a JSON request body.

    Raises:
        BadRequest: The body is not valid JSON.
        RequestEntityTooLarge: The body exceeds the limits in `body_limits`.
    """
    check_json(body)
    try:
        tree = decode_json(body)
        if len(body) > SMALL_BYTES:
            check_tree(tree)
        # If encoding the result gives the length of the body without whitespace, no field was duplicated.
        # This check avoids the slow search for duplicates.
        if not isinstance(tree, dict) or (encoded_length := len(msgspec.json.encode(tree))) == len(body):
            return tree
        if encoded_length == len(msgspec.json.format(body, indent=-1)):
            return tree
        return _with_duplicates(tree, body)
    except (MalformedData, msgspec.DecodeError) as error:
        raise BadRequest(f"error decoding: json parse error: {error}") from error


def _attach_duplicates(tree: JsonObject, duplicates: Sequence[str], *, yaml: bool = False) -> JsonObject:
    if not duplicates:
        return tree
    body = DuplicateFieldBody(tree)
    body.duplicates = duplicates
    body.yaml = yaml
    return body


class _Members(tuple[tuple[str, Any], ...]):
    """The names and values of a JSON object, including repeated names."""

    __slots__ = ()


def _with_duplicates(tree: JsonObject, body: bytes) -> JsonObject:
    import json  # noqa: PLC0415 - msgspec cannot detect duplicates

    has_duplicates = False

    def pairs(items: list[tuple[str, Any]]) -> _Members:
        nonlocal has_duplicates
        has_duplicates = has_duplicates or len(dict(items)) < len(items)
        return _Members(items)

    members = json.loads(body, object_pairs_hook=pairs)
    if not has_duplicates:
        return tree
    result = DuplicateFieldBody(tree)
    result.members = members
    result.duplicates = result.with_unknown(())
    return result


def _field_errors(node: Any, path: str, unknown: frozenset[str]) -> Iterator[str]:
    if isinstance(node, _Members):
        seen = set()
        for name, value in node:
            field_path = f"{path}.{name}" if path else name
            if field_path in unknown:
                yield f'unknown field "{field_path}"'
                continue
            if name in seen:
                yield f'duplicate field "{field_path}"'
            seen.add(name)
            yield from _field_errors(value, field_path[:MAX_REPORTED_PATH_LENGTH], unknown)
    elif isinstance(node, list):
        for number, item in enumerate(node):
            yield from _field_errors(item, f"{path}[{number}]", unknown)


def plain_json(body: bytes) -> JsonObject | None:
    """Decode a body that is a JSON object without duplicate fields, or else return None.

    Most bodies that are sent with a YAML content type are such JSON objects.
    """
    try:
        tree = from_json(body) if body.startswith(b"{") else None
    except (BadRequest, UnicodeDecodeError):
        return None
    return None if isinstance(tree, DuplicateFieldBody) else tree


def from_yaml(body: bytes) -> Any:
    """Decode one YAML document into JSON types. Raise BadRequest if it is malformed."""
    if (tree := plain_json(body)) is not None:
        return tree
    try:
        tree, duplicates = yaml.load_strict(body)
    except yaml.YamlError as error:
        raise BadRequest(f"error decoding: yaml: {error}") from error
    check_tree(tree)
    messages = [f'line {line}: key "{key}" already set in map' for line, key in duplicates[:MAX_FIELD_ERRORS]]
    return _attach_duplicates(tree, messages, yaml=True) if isinstance(tree, dict) else tree


def from_protobuf(body: bytes) -> Any:
    """Decode a Kubernetes protobuf envelope. Raise BadRequest if it is malformed.

    The envelope starts with `k8s` and a zero byte.
    """
    from edgekube.api import protobuf  # noqa: PLC0415 - only a few commands need its tables

    tree = protobuf.decode(body, table=field_table())
    if len(body) > SMALL_BYTES:
        check_tree(tree)
    return tree


@cache
def field_table() -> Any:
    """Return the protobuf field numbers of the Kubernetes types, which are loaded on first use."""
    from edgekube.api.protobuf import FieldTable  # noqa: PLC0415

    return FieldTable.load()


DECODERS: Mapping[str, Callable[[bytes], Any]] = {
    "": from_json,
    "application/json": from_json,
    "application/yaml": from_yaml,
    "application/vnd.kubernetes.protobuf": from_protobuf,
}


def decode(body: bytes, content_type: str) -> JsonObject:
    """Decode a request body according to its content type.

    Raises:
        BadRequest: The body is malformed or is not an object.
        UnsupportedMediaType: The content type is not JSON, YAML or protobuf.
    """
    decoder = DECODERS.get(content_type.partition(";")[0].strip().lower())
    if decoder is None:
        raise UnsupportedMediaType(
            "the body of the request was in an unknown format - "
            f"accepted media types include: {ACCEPTED_TYPES}"
        )
    tree = decoder(body)
    if not isinstance(tree, dict):
        raise BadRequest("couldn't get version/kind; json parse error: the body is not an object")
    return tree


def json_to_yaml(body: bytes) -> bytes:
    """Convert a JSON document to YAML.

    A large document is returned unchanged, because JSON is valid YAML in flow style.
    """
    if has_more_values(body, MAX_YAML_VALUES):
        return body
    return yaml.dump(msgspec.json.decode(body)).encode()


class Codec:
    """Validates and normalizes decoded objects against the schema of their kind."""

    def __init__(self, schemas: Schemas) -> None:
        self.schemas = schemas
        self._definitions: dict[tuple[str, str], str | None] = {}

    def definition(self, api_version: str, kind: str) -> str | None:
        """Return the name of the schema for a kind, or None if there is no schema."""
        key = (api_version, kind)
        if key not in self._definitions:
            self._definitions[key] = self.schemas.definition_of(api_version, kind)
        return self._definitions[key]

    def normalize(
        self, tree: JsonObject, resource: AnyResource, validation: str, warnings: list[str]
    ) -> Normalized:
        """Check a decoded object against the schema of its resource and drop unknown fields.

        Args:
            tree: The decoded object. A missing kind or apiVersion is taken from the resource.
            validation: The fieldValidation parameter of the request.
            warnings: The list to which warnings are appended.

        Raises:
            BadRequest: The object has the wrong kind or does not match the schema.
        """
        check_kind(tree, resource.api_version, resource.kind)
        if resource.custom is not None:
            return self._normalize_custom(tree, resource.custom, validation, warnings)
        return self.check(tree, resource.api_version, resource.kind, validation, warnings)

    def _normalize_custom(
        self, tree: JsonObject, kind: CustomKind, validation: str, warnings: list[str]
    ) -> Normalized:
        """Remove the unknown fields from a custom resource.

        The metadata is checked against the ObjectMeta schema, and all other fields against the schema in the
        CRD.
        """

        def prune_metadata(obj: JsonObject) -> list[str]:
            found = self.schemas.normalize(OBJECT_META, obj.get("metadata") or {})
            if found.malformed:
                raise BadRequest(
                    _cannot_handle_message(tree["apiVersion"], tree["kind"], found.malformed[0].message)
                )
            obj["metadata"] = found.tree
            return [f"metadata.{path}" for path in found.unknown]

        original = tree
        tree = dict(tree)
        unknown = [*prune_metadata(tree), *kind.prune(tree, prune_metadata)]
        normalize_numbers(tree)
        self._report(original, unknown, validation, warnings)
        return Normalized(tree, tuple(unknown))

    def report(self, tree: JsonObject, validation: str, warnings: list[str]) -> None:
        """Reject, warn about or ignore duplicate fields, according to fieldValidation.

        Args:
            validation: The fieldValidation parameter of the request.
            warnings: The list to which warnings are appended.

        Raises:
            BadRequest: There are duplicate fields and `validation` is "Strict".
        """
        if isinstance(tree, DuplicateFieldBody):
            self._report(tree, (), validation, warnings)

    def _report(self, tree: JsonObject, paths: Iterable[str], validation: str, warnings: list[str]) -> None:
        """Reject, warn about or ignore unknown and duplicate fields, according to fieldValidation."""
        unknown = [f'unknown field "{path}"' for path in paths]
        with_duplicates = tree if isinstance(tree, DuplicateFieldBody) else NO_DUPLICATES
        if validation == "Strict" and (problems := [*with_duplicates.strict_messages(), *unknown]):
            why = f"strict decoding error: {', '.join(problems)}"
            raise DecodingError(
                _cannot_handle_message(tree.get("apiVersion", ""), tree.get("kind", ""), why), why
            )
        if validation != "Ignore":
            warnings.extend((*with_duplicates.duplicates, *unknown))

    def check(
        self, tree: JsonObject, api_version: str, kind: str, validation: str, warnings: list[str]
    ) -> Normalized:
        """Normalize a decoded object of any built-in kind, such as the body of a subresource.

        Args:
            validation: The fieldValidation parameter of the request.
            warnings: The list to which warnings are appended.

        Raises:
            DecodingError: The object does not match the schema.
        """
        name = self.definition(api_version, kind)
        if name is None:
            return Normalized(tree)
        result = self.schemas.normalize(name, dict(tree) if isinstance(tree, DuplicateFieldBody) else tree)
        if result.malformed:
            why = result.malformed[0].message
            raise DecodingError(_cannot_handle_message(api_version, kind, why), why)
        if isinstance(tree, DuplicateFieldBody) and tree.members is not None:
            self._report(
                _attach_duplicates(tree, tree.with_unknown(result.unknown)), (), validation, warnings
            )
        elif result.unknown or isinstance(tree, DuplicateFieldBody):
            self._report(tree, result.unknown, validation, warnings)
        return result


def check_kind(tree: JsonObject, api_version: str, kind: str) -> None:
    """Set kind and apiVersion if they are missing. Raise BadRequest if they have other values.

    Args:
        tree: The decoded object, which is changed in place.
        api_version: The expected apiVersion, such as "apps/v1".
        kind: The expected kind.
    """
    actual = tree.setdefault("apiVersion", api_version), tree.setdefault("kind", kind)
    if actual[0] != api_version:
        raise BadRequest(
            f"the API version in the data ({actual[0]}) "
            f"does not match the expected API version ({api_version})"
        )
    if actual[1] != kind:
        raise BadRequest(
            _cannot_handle_message(api_version, str(actual[1]), f"this resource holds {kind}", into=kind)
        )


def _cannot_handle_message(api_version: str, kind: str, why: str, *, into: str = "") -> str:
    version = api_version.rpartition("/")[2]
    return f'{kind} in version "{version}" cannot be handled as a {into or kind}: {why}'


def encode(tree: JsonObject) -> bytes:
    """Encode an object for storage, as JSON without a resourceVersion.

    The fields kind, apiVersion and metadata come first.
    """
    metadata = tree["metadata"]
    if "resourceVersion" in metadata:
        metadata = {name: value for name, value in metadata.items() if name != "resourceVersion"}
    ordered = {"kind": tree["kind"], "apiVersion": tree["apiVersion"], "metadata": None, **tree}
    ordered["metadata"] = metadata
    return msgspec.json.encode(ordered)


def encode_status(status: JsonObject) -> bytes:
    """Encode a `Status` like Go's json.Encoder, with `<`, `>` and `&` escaped and a final newline."""
    body = msgspec.json.encode(status)
    for character in b"<>&":
        body = body.replace(bytes((character,)), b"\\u%04x" % character)
    return body + b"\n"

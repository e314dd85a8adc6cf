"""Loads the field numbers of Kubernetes' protobuf messages from a table in this package."""

import zlib
from importlib.resources import files
from typing import NamedTuple

import msgspec

META = "k8s.io.apimachinery.pkg.apis.meta.v1"
TYPE_META = "k8s.io.apimachinery.pkg.runtime.TypeMeta"


class Field(NamedTuple):
    """One field of a protobuf message."""

    number: int
    name: str
    """The name of the field in JSON."""
    kind: str
    """The encoding of the field.

    The simple kinds are int32, int64, double, bool, string, bytes, message, map, time, microtime, quantity
    and intstr. The others are:

    - `inline` is a struct whose fields appear in the parent object in JSON.
    - `strings` is a message that is a list of strings in JSON.
    - `json` is a message that holds JSON bytes.
    - `union` is represented in JSON by its `schema` field if that is set, and otherwise by its other field.
    """
    repeated: bool
    message: str
    """The message name for the kinds message, union, inline and map.

    For a map, it names the entry message, in which the key is field 1 and the value is field 2.
    """
    keeps_zero: bool
    """Whether a zero value is meaningful. If not, Go always sends it in protobuf and omits it in JSON."""


class _File(msgspec.Struct, frozen=True):
    kinds: dict[str, str]
    messages: bytes


class FieldTable:
    """The fields of each protobuf message type, loaded on first access."""

    def __init__(self, data: bytes) -> None:
        file = msgspec.msgpack.decode(data, type=_File)
        self._kinds = file.kinds
        self._packed = file.messages
        self._encoded_messages: dict[str, bytes] | None = None
        self._by_number: dict[str, dict[int, Field]] = {}

    @classmethod
    def load(cls) -> "FieldTable":
        """Load the protobuf field numbers of the built-in kinds from a file in this package."""
        return cls((files("edgekube.api.protobuf") / "fields.bin").read_bytes())

    def has_kind(self, api_version: str, kind: str) -> bool:
        """Return whether a kind has a protobuf form. A custom kind has none, even with a built-in name."""
        if api_version == "v1" or api_version.startswith("meta.k8s.io/"):
            return self.message_of(api_version, kind) is not None
        return f"{api_version}/{kind}" in self._kinds

    def message_of(self, api_version: str, kind: str) -> str | None:
        """Return the name of the protobuf message for a kind.

        Option kinds such as DeleteOptions are accepted with the `apiVersion` of any group.

        Returns:
            The name, or None if the kind has no protobuf message, as is the case for custom resources.
        """
        known = self._kinds.get(f"{api_version}/{kind}")
        if known is None:
            known = next(
                (
                    name
                    for name in (f"{META}.{kind}", f"k8s.io.api.core.v1.{kind}")
                    if name in self._messages()
                ),
                None,
            )
        return known

    def fields(self, message: str) -> dict[int, Field]:
        """Return the fields of a protobuf message, by field number.

        Raises:
            KeyError: The message does not exist.
        """
        by_number = self._by_number.get(message)
        if by_number is None:
            fields = msgspec.msgpack.decode(self._messages()[message], type=list[Field])
            by_number = self._by_number[message] = {field.number: field for field in fields}
        return by_number

    def _messages(self) -> dict[str, bytes]:
        if self._encoded_messages is None:
            self._encoded_messages = msgspec.msgpack.decode(
                zlib.decompress(self._packed), type=dict[str, bytes]
            )
        return self._encoded_messages

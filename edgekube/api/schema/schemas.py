"""Provides the OpenAPI schemas of all built-in kinds, from files in this package."""

import zlib
from collections.abc import Callable
from importlib.resources import files
from typing import Any

import msgspec

from edgekube.api.patch.patch_meta import PatchMeta, PatchMetaLookup
from edgekube.api.schema.decode_errors import DecodeErrors, Normalized
from edgekube.api.schema.decoders import FREE_FORM, Compiler, Definition
from edgekube.api.schema.scalars import SPECIAL

__all__ = ["PatchMeta", "PatchMetaLookup", "Schemas"]


class _File(msgspec.Struct, frozen=True):
    kinds: dict[str, str]
    packages: dict[str, bytes]


class Table:
    """A `.bin` file in this package with OpenAPI definitions or their descriptions.

    The file maps definition names to msgpack data. It has one compressed block for each Go package of
    Kubernetes.

    The files are compressed, and their contents are decompressed on demand.
    """

    def __init__(self, data: bytes) -> None:
        self._file = msgspec.msgpack.decode(data, type=_File)
        self._blocks: dict[str, dict[str, bytes]] = {}

    @classmethod
    def shipped(cls, name: str) -> "Table":
        """Load a file of OpenAPI definitions or descriptions that is shipped in this package."""
        return cls((files("edgekube.api.schema") / name).read_bytes())

    @property
    def kinds(self) -> dict[str, str]:
        """A map from each kind, such as `apps/v1/Deployment`, to the name of its OpenAPI definition."""
        return self._file.kinds

    def get_cached(self, name: str) -> Any:
        """Return an OpenAPI definition by name.

        Definitions are compressed in one block for each Go package. The decompressed block is cached for
        later calls.

        Raises:
            KeyError: The definition does not exist.
        """
        package, _, short = name.rpartition(".")
        block = self._blocks.get(package)
        if block is None:
            block = self._blocks[package] = self._unpack(package)
        return msgspec.msgpack.decode(block[short])

    def package(self, name: str) -> dict[str, Any]:
        """Return this file's data for each type in a Go package, keyed by unqualified type name.

        The data is an OpenAPI definition or its descriptions, depending on the file. The result is not
        cached, and is empty if the package is unknown.
        """
        if name not in self._file.packages:
            return {}
        return {short: msgspec.msgpack.decode(data) for short, data in self._unpack(name).items()}

    def _unpack(self, package: str) -> dict[str, bytes]:
        packed = zlib.decompress(self._file.packages[package])
        return msgspec.msgpack.decode(packed, type=dict[str, bytes])


class DefinitionPatchMeta:
    """The strategic merge patch metadata of one OpenAPI definition, read on first access."""

    def __init__(
        self, name: str, definition: Callable[[str], Definition], patch_meta: Callable[[str], PatchMetaLookup]
    ) -> None:
        self._name = name
        self._definition = definition
        self._patch_meta = patch_meta
        self._fields: dict[str, PatchMeta] | None = None

    def field(self, name: str) -> PatchMeta | None:
        """Return a field's strategic merge patch metadata, or None if there is no such field."""
        if self._fields is None:
            specs = self._definition(self._name).get("properties", {})
            self._fields = {key: self._read(spec) for key, spec in specs.items()}
        return self._fields.get(name)

    def _read(self, spec: Definition) -> PatchMeta:
        strategies = spec.get("x-kubernetes-patch-strategy", "")
        return PatchMeta(
            strategies=tuple(strategies.split(",")) if strategies else (),
            merge_key=spec.get("x-kubernetes-patch-merge-key", ""),
            lookup=self._nested_lookup(spec),
        )

    def _nested_lookup(self, spec: Definition) -> PatchMetaLookup | None:
        inner = spec.get("items") or spec.get("additionalProperties") or spec
        ref = inner.get("$ref")
        if ref is None or ref in SPECIAL or ref in FREE_FORM:
            return None
        return self._patch_meta(ref)


class Schemas:
    """The OpenAPI definitions of the built-in kinds, decoded on first use.

    Definitions have names such as `io.k8s.api.apps.v1.Deployment`.
    """

    def __init__(self, definitions: Table, descriptions: Table | None = None) -> None:
        self._definitions = definitions
        self._descriptions = descriptions
        self._compiler = Compiler(self.definition)
        self._patch_metas: dict[str, DefinitionPatchMeta] = {}

    @classmethod
    def load(cls) -> "Schemas":
        """Load the OpenAPI definitions of the built-in kinds from a file in this package."""
        return cls(Table.shipped("definitions.bin"))

    def definition_of(self, api_version: str, kind: str) -> str | None:
        """Return the name of a kind's OpenAPI definition, or None if the kind is not built in."""
        return self._definitions.kinds.get(f"{api_version}/{kind}")

    def definition(self, name: str) -> Definition:
        """Return a new copy of a definition's JSON schema, without descriptions.

        Each `$ref` in the schema is a plain definition name.

        Raises:
            KeyError: The definition does not exist.
        """
        tree: Definition = self._definitions.get_cached(name)
        return tree

    def descriptions(self, package: str) -> dict[str, dict[str, str]]:
        """Return the OpenAPI descriptions of the types in one Go package of Kubernetes.

        The result maps each unqualified type name to its descriptions by property name. The description of
        the type itself has the key "".

        The result is not cached. Callers should keep it only while they build an OpenAPI document.
        """
        table = self._descriptions or Table.shipped("descriptions.bin")
        return table.package(package)

    def normalize(self, definition: str, tree: dict[str, Any]) -> Normalized:
        """Check an object against an OpenAPI definition and return a normalized copy.

        The result is what decoding and encoding the object in Go would produce. Nulls, unknown fields and the
        zero values that Go omits are removed. Quantities and times get their canonical form, and missing
        required fields get zero values. No other value is converted, and `tree` is not modified.
        """
        errors = DecodeErrors()
        try:
            cleaned = self._compiler.walker(definition)(tree, None, errors)
        except RecursionError:
            errors.malformed(None, "json: exceeded max depth")
            cleaned = {}
        return Normalized(cleaned, tuple(errors.unknown), tuple(errors.causes))

    def patch_meta(self, definition: str) -> PatchMetaLookup:
        """Return the strategic merge patch metadata for the fields of a definition."""
        patch_meta = self._patch_metas.get(definition)
        if patch_meta is None:
            patch_meta = self._patch_metas[definition] = DefinitionPatchMeta(
                definition, self.definition, self.patch_meta
            )
        return patch_meta

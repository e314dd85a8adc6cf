"""Provides the OpenAPI schemas of all built-in kinds, from files in this package."""

from typing import Any

from edgekube.api.patch.patch_meta import PatchMeta, PatchMetaLookup
from edgekube.api.schema.decode_errors import DecodeErrors, Normalized
from edgekube.api.schema.decoders import Compiler, Definition
from edgekube.api.schema.patch_meta import DefinitionPatchMeta
from edgekube.api.schema.table import Table

__all__ = ["PatchMeta", "PatchMetaLookup", "Schemas"]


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

"""Patch metadata of built-in kinds, for strategic merge patches."""

from collections.abc import Callable

from edgekube.api.patch.patch_meta import PatchMeta, PatchMetaLookup
from edgekube.api.schema.decoders import FREE_FORM, Definition
from edgekube.api.schema.scalars import SPECIAL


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

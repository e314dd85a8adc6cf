"""Describes how fields are merged in a strategic merge patch (strategicpatch.LookupPatchMeta)."""

from dataclasses import dataclass
from typing import Protocol


class PatchMetaLookup(Protocol):
    """Provides the strategic merge patch strategy and merge key of each field of one struct."""

    def field(self, name: str) -> "PatchMeta | None":
        """Return the patch metadata of a field, or None if the struct has no such field."""
        ...


@dataclass(frozen=True, slots=True)
class PatchMeta:
    """Patch strategies and merge key of one field."""

    strategies: tuple[str, ...]
    """Any of `merge`, `replace` and `retainKeys`.

    If it is empty, maps are merged and all other values are replaced.
    """
    merge_key: str
    """The field that identifies the items of a merged list, or "" for a list of scalars."""
    lookup: PatchMetaLookup | None
    """The patch metadata of the nested object, the list items or the map values."""

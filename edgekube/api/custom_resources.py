"""
The kind of a custom resource: one version of a CustomResourceDefinition with its schema.

A row of the scheme that carries one is normalised, defaulted, checked, printed and selected by it
instead of by the tables of built-in kinds.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.api import structural
from edgekube.api.errors import Cause
from edgekube.api.field_errors import RATCHETED, FieldErrors
from edgekube.api.structural.pruning import PruneMetadata
from edgekube.api.structural.ratcheting import NEW
from edgekube.lib.json_types import JsonObject

Rules = Callable[[JsonObject, JsonObject | None, FieldErrors], None]
"""Checks an object, and its old form if there is one, by the CEL rules of its schema."""
BLOCKING_REASONS = frozenset(
    {
        "FieldValueRequired",
        "FieldValueNotSupported",
        "FieldValueTooLong",
        "FieldValueTooMany",
        "FieldValueTypeInvalid",
    }
)
"""Reasons after which rules would only fail."""
UNCHECKED = (
    "some validation rules were not checked because the object was invalid; correct the existing errors to complete "
    "validation"
)
ANY_OBJECT: JsonObject = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


@dataclass(frozen=True, slots=True)
class PrinterColumn:
    """One of additionalPrinterColumns."""

    name: str
    type: str
    path: str
    format: str = ""
    description: str = ""
    priority: int = 0


@dataclass(frozen=True, slots=True)
class ScalePaths:
    """Paths of a custom resource's scale subresource: replicas in spec and status, and the selector."""

    spec: tuple[str, ...]
    status: tuple[str, ...]
    selector: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CustomKind:
    """One version's schema, printer columns, selectable fields, scale paths and CEL rules."""

    schema: JsonObject = field(default_factory=lambda: ANY_OBJECT)
    preserve: bool = False
    """spec.preserveUnknownFields, of definitions that were made as v1beta1."""
    columns: Sequence[PrinterColumn] = ()
    fields: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Selectable fields: their label, and where they are."""
    scale: ScalePaths | None = None
    rules: Rules | None = None
    list_kind: str = ""
    deprecation: str = ""
    """The warning that all requests for this version get."""
    revision: str = ""
    """Changes with the definition."""

    def prune(self, tree: JsonObject, embedded: PruneMetadata | None = None) -> list[str]:
        """Drop unknown fields in place; return their paths."""
        return [] if self.preserve else structural.prune(tree, self.schema, embedded=embedded)

    def fill(self, tree: JsonObject) -> None:
        """Fill in defaults."""
        structural.fill(tree, self.schema)

    def check(self, tree: JsonObject, old: JsonObject | None = None, *, subresource: str = "") -> list[Cause]:
        """Return what is wrong with an object; a status is written too often to run rules for warnings only."""
        errors = FieldErrors()
        spared = FieldErrors()
        errors.spared = None if subresource else spared
        structural.validate(tree, self.schema, "", errors, old=NEW if old is None else old)
        if self.rules is not None:
            if any(cause.reason in BLOCKING_REASONS for cause in errors.causes):
                errors.invalid("<nil>", None, UNCHECKED)
            else:
                self.rules(tree, old, errors)
        return errors.causes + [cause._replace(reason=RATCHETED) for cause in spared.causes]

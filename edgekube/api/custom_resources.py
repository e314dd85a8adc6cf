"""Describes one version of a CustomResourceDefinition, including its schema.

A `Resource` that has a `CustomKind` uses it for normalization, defaulting, validation, printing and field
selection, instead of the tables for built-in kinds.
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
"""A function that runs the CEL rules of a schema on a new object and its old version, if any."""
BLOCKING_REASONS = frozenset(
    {
        "FieldValueRequired",
        "FieldValueNotSupported",
        "FieldValueTooLong",
        "FieldValueTooMany",
        "FieldValueTypeInvalid",
    }
)
"""The error reasons after which CEL rules are skipped, because the rules would only fail."""
UNCHECKED = (
    "some validation rules were not checked because the object was invalid; correct the "
    "existing errors to complete validation"
)
MAX_REPLICAS = 2**31 - 1
ANY_OBJECT: JsonObject = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


@dataclass(frozen=True, slots=True)
class PrinterColumn:
    """One entry of `additionalPrinterColumns`."""

    name: str
    type: str
    path: str
    format: str = ""
    description: str = ""
    priority: int = 0


@dataclass(frozen=True, slots=True)
class ScalePaths:
    """The field paths of a scale subresource: the replicas in spec and status, and the selector."""

    spec: tuple[str, ...]
    status: tuple[str, ...]
    selector: tuple[str, ...] = ()

    def check(self, tree: JsonObject, errors: FieldErrors, *, subresource: str) -> None:
        """Check that the replica counts of an object fit into a Scale."""
        for path in (self.status,) if subresource == "status" else (self.spec, self.status):
            value: object = tree
            for step in path:
                value = value.get(step, 0) if isinstance(value, dict) else 0
            where = "." + ".".join(path)
            if type(value) is not int or value < 0:
                errors.invalid(where, value, "should be a non-negative integer")
            elif value > MAX_REPLICAS:
                errors.invalid(where, value, f"should be less than or equal to {MAX_REPLICAS}")


@dataclass(frozen=True, slots=True, kw_only=True)
class CustomKind:
    """The schema, printer columns, selectable fields, scale paths and CEL rules of a CRD version."""

    schema: JsonObject = field(default_factory=lambda: ANY_OBJECT)
    preserve: bool = False
    """The value of `spec.preserveUnknownFields`, which is set on CRDs that were created as v1beta1."""
    columns: Sequence[PrinterColumn] = ()
    fields: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The field path of each selectable field, by its name in field selectors."""
    scale: ScalePaths | None = None
    rules: Rules | None = None
    list_kind: str = ""
    deprecation: str = ""
    """The deprecation warning that is returned for every request to this version."""
    revision: str = ""
    """A value that changes whenever the CustomResourceDefinition changes."""

    def prune(self, tree: JsonObject, embedded: PruneMetadata | None = None) -> list[str]:
        """Remove the fields that the custom resource's schema does not declare, and return their paths."""
        return [] if self.preserve else structural.prune(tree, self.schema, embedded=embedded)

    def fill(self, tree: JsonObject) -> None:
        """Fill a custom resource's missing fields with the defaults from its schema, in place."""
        structural.fill(tree, self.schema)

    def check(self, tree: JsonObject, old: JsonObject | None = None, *, subresource: str = "") -> list[Cause]:
        """Validate a custom resource against its schema and its CEL rules.

        Args:
            tree: The new object.
            old: The object before an update, or None for a create.
            subresource: The subresource that is written, or "" for the main resource.

        Returns:
            The errors, followed by the warnings. A warning has the reason `RATCHETED` and reports an invalid
            value that the update did not change. Writes to a subresource get no warnings, because checking
            the unchanged values on every status write would be too expensive.
        """
        errors = FieldErrors()
        ratcheted = FieldErrors()
        errors.ratcheted = None if subresource else ratcheted
        structural.validate(tree, self.schema, "", errors, old=NEW if old is None else old)
        if self.scale is not None:
            self.scale.check(tree, errors, subresource=subresource)
        if self.rules is not None:
            if any(cause.reason in BLOCKING_REASONS for cause in errors.causes):
                errors.invalid("<nil>", None, UNCHECKED)
            else:
                self.rules(tree, old, errors)
        return errors.causes + [cause._replace(reason=RATCHETED) for cause in ratcheted.causes]

"""Field ownership tracking and server-side apply (KEP-555, sigs.k8s.io/structured-merge-diff).

`field_schema` describes which parts of an object can be owned separately. `compare` uses it to turn objects
into sets of field paths (`field_sets`), and `merge` uses it to apply a configuration. `entries` combines
these steps into the new `metadata.managedFields`, so read it first. `versioned_entries` does the same for
kinds with several API versions.
"""

from edgekube.api.managed_fields import versioned_entries
from edgekube.api.managed_fields.compare import SchemaMismatch, fields_of, unchanged_paths
from edgekube.api.managed_fields.entries import (
    APPLY,
    UPDATE,
    ApplyResult,
    Conflict,
    Conflicts,
    InvalidManagedFields,
    Manager,
    Managers,
    applied,
    decode,
    encode,
    manager,
    updated,
)
from edgekube.api.managed_fields.field_schema import DEDUCED, BuiltInSchemas, FieldSchema, of_schema
from edgekube.api.managed_fields.field_sets import Fields, text

__all__ = [
    "APPLY",
    "DEDUCED",
    "UPDATE",
    "ApplyResult",
    "BuiltInSchemas",
    "Conflict",
    "Conflicts",
    "FieldSchema",
    "Fields",
    "InvalidManagedFields",
    "Manager",
    "Managers",
    "SchemaMismatch",
    "applied",
    "decode",
    "encode",
    "fields_of",
    "manager",
    "of_schema",
    "text",
    "unchanged_paths",
    "updated",
    "versioned_entries",
]

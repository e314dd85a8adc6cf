"""Prunes, defaults and validates custom resources with their structural schemas.

`schema_validation` checks the schema when a CustomResourceDefinition is written. Each custom resource then
passes through `pruning`, `defaulting` and `value_validation`. Read `schema` first. See "Extend the Kubernetes
API with CustomResourceDefinitions" in the Kubernetes documentation.
"""

from edgekube.api.structural.defaulting import fill
from edgekube.api.structural.pruning import prune
from edgekube.api.structural.schema import Schema, SchemaCompactor
from edgekube.api.structural.schema_validation import check
from edgekube.api.structural.value_validation import validate

__all__ = ["Schema", "SchemaCompactor", "check", "fill", "prune", "validate"]

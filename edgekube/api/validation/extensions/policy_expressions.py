"""Validation of admission policies' expressions: variables in scope and result types."""

from collections.abc import Iterator, Mapping
from typing import Any

from edgekube.api.cel.admission import SCOPE, variable, with_variables
from edgekube.api.cel.cel_types import CelType
from edgekube.api.cel.program import CelError, compile_expression
from edgekube.api.cel.type_checker import check as check_types
from edgekube.api.cel.type_checker import type_error
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

_LISTS = (
    ("variables", "expression", ()),
    ("validations", "expression", ("bool",)),
    ("validations", "messageExpression", ("string",)),
    ("auditAnnotations", "valueExpression", ("string", "null")),
)


def check(spec: JsonObject, errors: FieldErrors) -> None:
    """Note uses of variables and parameters that the policy does not have, and expressions of another type."""
    declared: dict[str, CelType] = {}
    given = {name: kind for name, kind in SCOPE.items() if name != "params" or "paramKind" in spec}
    for path, text, wanted, name in _expressions(spec):
        scope = with_variables(given, declared)
        if name:
            declared[name] = variable(check_types(text, scope)[0])
        try:
            compile_expression(text)
        except CelError:
            continue  # That has been told.
        if why := type_error(text, scope, *wanted):
            errors.invalid(path, text, why)


def _expressions(spec: Mapping[str, Any]) -> Iterator[tuple[str, str, tuple[str, ...], str]]:
    """Yield path, text, types and the variable's name of each expression."""
    for part, field, wanted in _LISTS:
        for index, one in enumerate(spec.get(part, ())):
            if one.get(field, "").strip():
                name = one.get("name", "") if part == "variables" else ""
                yield f"spec.{part}[{index}].{field}", one[field], wanted, name
    for index, mutation in enumerate(spec.get("mutations", ())):
        for field in ("applyConfiguration", "jsonPatch"):
            text = mutation.get(field, {}).get("expression", "")
            if text.strip():
                yield f"spec.mutations[{index}].{field}.expression", text, (), ""

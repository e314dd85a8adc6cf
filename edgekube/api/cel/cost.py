"""Estimates the worst-case cost of the CEL validation rules in a CustomResourceDefinition.

The estimate is checked when the CustomResourceDefinition is written (KEP-2876, "Resource constraints"). It
uses cel-go's cost units, but counts only loop iterations and string scans. The estimate is therefore lower
than that of Kubernetes, so edgekube accepts every rule that Kubernetes accepts. While a rule runs,
its `WorkBudget` limits its actual cost.
"""

from collections.abc import Iterator, Mapping

from edgekube.api.cel.cel_types import escape
from edgekube.api.cel.parser import LOOP_MACROS, CelSyntaxError, Node, parse
from edgekube.api.field_errors import FieldErrors
from edgekube.api.structural.schema import RULES, Schema

RULE_LIMIT = 10_000_000
SCHEMA_LIMIT = 100_000_000
REQUEST_BYTES = 3 * 1024 * 1024 - 2
ITERATION_COST = 2
SCANNED_BYTES_PER_UNIT = 10
SCANS = frozenset({"contains", "matches", "find", "findAll", "lowerAscii", "upperAscii", "split"})
SMALLEST_BYTES = {"boolean": 4, "integer": 1, "number": 1, "duration": 3, "date": 12, "date-time": 21}
"""The smallest JSON size in bytes, by format or type. All other values take at least 2 bytes."""
ADVICE = (
    "try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, "
    "and strings are declared"
)
Scope = Mapping[str, Schema]
"""The schema of each variable. An empty schema means that it is unknown."""


def check_cost(schema: Schema, path: str, errors: FieldErrors) -> None:
    """Check the estimated cost of the CEL validation rules in a CustomResourceDefinition.

    An error is added for each rule that exceeds the cost limit of a single rule. Another error is added if
    the total cost of all rules exceeds the limit of a schema.

    Args:
        schema: The `openAPIV3Schema` of the CustomResourceDefinition.
        path: The field path of the schema, for error messages.
        errors: Collects the errors.
    """
    costs = [
        (rule_path, "estimated rule cost", cost, RULE_LIMIT)
        for rule_path, cost in _rule_costs(schema, path, count=1)
    ]
    total = f"{RULES} estimated rule cost total for entire OpenAPIv3 schema"
    for rule_path, description, cost, limit in (
        *costs,
        (path, total, sum(entry[2] for entry in costs), SCHEMA_LIMIT),
    ):
        if cost > limit:
            factor = "more than 100x" if cost > 100 * limit else f"{cost / limit:.1f}x"
            errors.forbidden(rule_path, f"{description} exceeds budget by factor of {factor} ({ADVICE})")


def _rule_costs(schema: Schema, path: str, *, count: int | None) -> Iterator[tuple[str, int]]:
    """Yield the field path and the estimated cost of each CEL rule in a schema.

    Args:
        count: The maximum number of times that a value with this schema can occur in one custom resource.
            If None, the maximum is the number of such values that fit in an API request body.
    """
    for number, rule in enumerate(schema.get(RULES) or ()):
        try:
            single_cost = _cost(parse(rule.get("rule", "")), {"self": schema, "oldSelf": schema})
        except CelSyntaxError:
            continue
        times = REQUEST_BYTES // (_min_size_bytes(schema) + 1) if count is None else count
        yield f"{path}.{RULES}[{number}].rule", single_cost * times
    for name, inner in (schema.get("properties") or {}).items():
        yield from _rule_costs(inner, f"{path}.properties[{name}]", count=count)
    for keyword, bound in (("items", "maxItems"), ("additionalProperties", "maxProperties")):
        if inner := _subschema(schema, keyword):
            nested_count = count * schema[bound] if count is not None and bound in schema else None
            yield from _rule_costs(inner, f"{path}.{keyword}", count=nested_count)


def _cost(node: Node, scope: Scope) -> int:
    target = _schema_of(node.parts[0], scope) if node.kind in {"method", "macro"} else {}
    if node.kind == "macro":
        inner: dict[str, Schema] = {**scope, **{name: {} for name in node.variables}}
        if node.name not in LOOP_MACROS:
            return _cost(node.parts[0], scope) + _cost(node.parts[-1], inner)
        inner[node.variables[-1]] = _subschema(target, "items")
        return _cost(node.parts[0], scope) + _max_elements(target) * (
            ITERATION_COST + _cost(node.parts[-1], inner)
        )
    costs = [_cost(part, scope) for part in node.parts]
    if node.name == "_?_:_":
        return costs[0] + max(costs[1:])
    if node.name in SCANS and target.get("type") == "string" and not target.keys() & {"enum", "format"}:
        costs.append(target.get("maxLength", REQUEST_BYTES) // SCANNED_BYTES_PER_UNIT)
    return sum(costs)


def _schema_of(node: Node, scope: Scope) -> Schema:
    if node.kind == "name":
        return scope.get(node.name, {})
    if node.kind == "select":
        fields = _schema_of(node.parts[0], scope).get("properties") or {}
        return next((inner for name, inner in fields.items() if escape(name) == node.name), {})
    return {}


def _max_elements(schema: Schema) -> int:
    """Return the maximum number of elements of a list or map, or 1 for any other schema.

    If the schema sets no maximum, the result is the number of elements that fit into the largest allowed API
    request body.
    """
    for keyword, bound, overhead in (("items", "maxItems", 1), ("additionalProperties", "maxProperties", 6)):
        if inner := _subschema(schema, keyword):
            return int(schema.get(bound, REQUEST_BYTES // (_min_size_bytes(inner) + overhead)))
    return 1


def _min_size_bytes(schema: Schema) -> int:
    fields = schema.get("properties") or {}
    required = set(schema.get("required") or ())
    own = SMALLEST_BYTES.get(schema.get("format", "")) or SMALLEST_BYTES.get(schema.get("type", ""), 2)
    return own + sum(
        len(name) + _min_size_bytes(inner) + 4 for name, inner in fields.items() if name in required
    )


def _subschema(schema: Schema, keyword: str) -> Schema:
    inner = schema.get(keyword)
    return inner if isinstance(inner, dict) else {}

"""
Estimated worst-case cost of validation rules, checked when a definition is written (KEP-2876, "Resource constraints").

It counts turns of loops and scans of strings in cel-go's units and nothing else, so it stays below the estimate of
Kubernetes: what is accepted there is accepted here. Budget limits the rest while a rule runs.
"""

from collections.abc import Iterator, Mapping

from edgekube.api.cel.cel_types import escape
from edgekube.api.cel.parser import LOOP_MACROS, CelSyntaxError, Node, parse
from edgekube.api.field_errors import FieldErrors
from edgekube.api.structural.schema import RULES, Schema

RULE_LIMIT = 10_000_000
SCHEMA_LIMIT = 100_000_000
REQUEST_BYTES = 3 * 1024 * 1024 - 2
TURN_COST = 2
SCANNED_BYTES_PER_UNIT = 10
SCANS = frozenset({"contains", "matches", "find", "findAll", "lowerAscii", "upperAscii", "split"})
SMALLEST_BYTES = {"boolean": 4, "integer": 1, "number": 1, "duration": 3, "date": 12, "date-time": 21}
"""Of JSON, by format or type; 2 for all others."""
ADVICE = "try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared"
Scope = Mapping[str, Schema]
"""Schemas of variables; empty where nothing is known."""


def check_cost(schema: Schema, path: str, errors: FieldErrors) -> None:
    """Note the rules that may cost too much, each alone or all together."""
    costs = [
        (where, "estimated rule cost", cost, RULE_LIMIT) for where, cost in _rule_costs(schema, path, count=1)
    ]
    total = f"{RULES} estimated rule cost total for entire OpenAPIv3 schema"
    for where, what, cost, limit in (*costs, (path, total, sum(row[2] for row in costs), SCHEMA_LIMIT)):
        if cost > limit:
            factor = "more than 100x" if cost > 100 * limit else f"{cost / limit:.1f}x"
            errors.forbidden(where, f"{what} exceeds budget by factor of {factor} ({ADVICE})")


def _rule_costs(schema: Schema, path: str, *, count: int | None) -> Iterator[tuple[str, int]]:
    """Yield place and cost of each rule; an object has `count` values of this schema, None: as many as fit."""
    for number, rule in enumerate(schema.get(RULES) or ()):
        try:
            once = _cost(parse(rule.get("rule", "")), {"self": schema, "oldSelf": schema})
        except CelSyntaxError:
            continue
        times = REQUEST_BYTES // (_smallest(schema) + 1) if count is None else count
        yield f"{path}.{RULES}[{number}].rule", once * times
    for name, inner in (schema.get("properties") or {}).items():
        yield from _rule_costs(inner, f"{path}.properties[{name}]", count=count)
    for word, bound in (("items", "maxItems"), ("additionalProperties", "maxProperties")):
        if inner := _inner(schema, word):
            below = count * schema[bound] if count is not None and bound in schema else None
            yield from _rule_costs(inner, f"{path}.{word}", count=below)


def _cost(node: Node, scope: Scope) -> int:
    target = _schema_of(node.parts[0], scope) if node.kind in {"method", "macro"} else {}
    if node.kind == "macro":
        inner: dict[str, Schema] = {**scope, **{name: {} for name in node.variables}}
        if node.name not in LOOP_MACROS:
            return _cost(node.parts[0], scope) + _cost(node.parts[-1], inner)
        inner[node.variables[-1]] = _inner(target, "items")
        return _cost(node.parts[0], scope) + _elements(target) * (TURN_COST + _cost(node.parts[-1], inner))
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


def _elements(schema: Schema) -> int:
    """Return how many elements a list or map may have; 1 if that is not known."""
    for word, bound, overhead in (("items", "maxItems", 1), ("additionalProperties", "maxProperties", 6)):
        if inner := _inner(schema, word):
            return int(schema.get(bound, REQUEST_BYTES // (_smallest(inner) + overhead)))
    return 1


def _smallest(schema: Schema) -> int:
    fields = schema.get("properties") or {}
    required = set(schema.get("required") or ())
    own = SMALLEST_BYTES.get(schema.get("format", "")) or SMALLEST_BYTES.get(schema.get("type", ""), 2)
    return own + sum(len(name) + _smallest(inner) + 4 for name, inner in fields.items() if name in required)


def _inner(schema: Schema, word: str) -> Schema:
    inner = schema.get(word)
    return inner if isinstance(inner, dict) else {}

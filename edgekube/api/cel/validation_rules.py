"""CEL validation rules of custom resources (x-kubernetes-validations, KEP-2876)."""

from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, timedelta
from typing import Any

from edgekube.api.cel.cel_types import RESERVED_WORDS, UNKNOWN, CelType, escape, type_of_schema
from edgekube.api.cel.cost import check_cost
from edgekube.api.cel.optionals import optional
from edgekube.api.cel.program import Budget, CelError, CostExceeded, Program, compile_expression, compile_with
from edgekube.api.cel.type_checker import type_error
from edgekube.api.field_errors import FieldErrors
from edgekube.api.structural.ratcheting import NEW, in_order_of, is_unchanged, old_field, with_old_items
from edgekube.api.structural.schema import EMBEDDED, RULES, field_path, field_schema
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.duration import parse_openapi_duration
from edgekube.lib.json_types import JsonObject

REASONS = ("FieldValueInvalid", "FieldValueForbidden", "FieldValueRequired", "FieldValueDuplicate")


@dataclass(frozen=True, slots=True)
class Rule:
    """A compiled validation rule."""

    text: str
    program: Program
    message: str = ""
    message_program: Program | None = None
    reason: str = REASONS[0]
    path: str = ""
    transition: bool = False
    optional_old: bool = False


@dataclass(slots=True)
class _Node:
    """The rules of one schema node and of those below it."""

    type: str
    convert: bool
    schema: JsonObject
    rules: tuple[Rule, ...] = ()
    fields: "dict[str, _Node]" = field(default_factory=dict)
    items: "_Node | None" = None
    more: "_Node | None" = None


def compiled_rules(schema: JsonObject) -> Callable[[JsonObject, JsonObject | None, FieldErrors], None] | None:
    """Return a function that validates objects by a schema's rules; None when it has none."""
    node = _compile(schema)
    if node is None:
        return None

    def check(tree: JsonObject, old: JsonObject | None, errors: FieldErrors) -> None:
        try:
            spared = _Run(errors.spared, Budget()) if errors.spared else None
            _Run(errors, Budget(), spared).node(node, tree, NEW if old is None else old, "")
        except CostExceeded as error:
            errors.invalid("", "", str(error))

    return check


def check_rules(schema: JsonObject, path: str, errors: FieldErrors) -> None:
    """Note the rules of a definition that cannot be compiled, or may cost too much."""
    for where, rule, node in _rules_in(schema, path):
        if not rule.get("rule", "").strip():
            errors.required(f"{where}.rule")
            continue
        if rule.get("reason", REASONS[0]) not in REASONS:
            errors.unsupported(f"{where}.reason", rule["reason"], REASONS)
        scope = _scope(node, optional_old=bool(rule.get("optionalOldSelf")), root=node is schema)
        for name, wanted in (("rule", "bool"), ("messageExpression", "string")):
            if name in rule and (why := _refused(rule[name], scope, wanted)):
                errors.invalid(f"{where}.{name}", rule[name], why)
    if not errors.causes:
        check_cost(schema, path, errors)


def _scope(schema: JsonObject, *, optional_old: bool, root: bool) -> Mapping[str, CelType]:
    itself = type_of_schema(schema, "self", root=root or bool(schema.get(EMBEDDED))) or UNKNOWN
    return {"self": itself, "oldSelf": CelType("optional", (itself,)) if optional_old else itself}


def _refused(text: str, scope: Mapping[str, CelType], wanted: str) -> str:
    why = type_error(text, scope, wanted)
    if why.startswith("must"):
        return f"cel expression must evaluate to a {wanted}"
    try:
        compile_with(text, scope)
    except CelError as error:
        return why or str(error)
    return why


def _rules_in(schema: JsonObject, path: str) -> Iterator[tuple[str, JsonObject, JsonObject]]:
    """Yield every rule with its place and the schema it belongs to."""
    for number, rule in enumerate(schema.get(RULES) or ()):
        yield f"{path}.{RULES}[{number}]", rule, schema
    for name, inner in (schema.get("properties") or {}).items():
        yield from _rules_in(inner, f"{path}.properties[{name}]")
    for word in ("items", "additionalProperties"):
        if isinstance(schema.get(word), dict):
            yield from _rules_in(schema[word], f"{path}.{word}")


def _compile(schema: JsonObject) -> _Node | None:
    fields = {n: node for n, inner in (schema.get("properties") or {}).items() if (node := _compile(inner))}
    items = _compile(schema["items"]) if isinstance(schema.get("items"), dict) else None
    more = schema.get("additionalProperties")
    others = _compile(more) if isinstance(more, dict) else None
    rules = tuple(_rule(rule) for rule in schema.get(RULES) or ())
    if not (fields or items or others or rules):
        return None
    return _Node(schema.get("type", ""), _needs(schema), schema, rules, fields, items, others)


def _rule(rule: JsonObject) -> Rule:
    program = compile_expression(rule["rule"])
    told = rule.get("messageExpression")
    return Rule(
        rule["rule"].strip(),
        program,
        rule.get("message", ""),
        compile_expression(told) if told else None,
        rule.get("reason") or REASONS[0],
        rule.get("fieldPath", ""),
        "oldSelf" in program.variables,
        bool(rule.get("optionalOldSelf")),
    )


def _needs(schema: JsonObject) -> bool:
    """Whether values have to be converted to CEL types: times, doubles, nulls, names that are not identifiers."""
    if schema.get("type") == "number" or schema.get("format") in _FORMATS or schema.get("nullable"):
        return True
    names = schema.get("properties") or {}
    if any(escape(name) != name for name in names):
        return True
    inner = [
        *names.values(),
        *(schema[w] for w in ("items", "additionalProperties") if isinstance(schema.get(w), dict)),
    ]
    return any(map(_needs, inner))


@dataclass(frozen=True, slots=True)
class _Run:
    """The evaluation of all rules for one object, within one cost limit."""

    errors: FieldErrors
    budget: Budget
    spared: "_Run | None" = None
    """Runs the rules of unchanged values, at a cost that refuses nothing."""

    def node(self, node: _Node, value: Any, old: Any, path: str, *, unchanged: bool = False) -> None:
        """Run a node's rules and those below it, of an `unchanged` value only transition rules; raises CostExceeded."""
        if value is None:
            return
        had = old is not NEW
        unchanged = unchanged or (had and is_unchanged(value, old))
        for rule in node.rules:
            if (had or rule.optional_old) if rule.transition else not unchanged:
                self._judge(node, rule, value, old if had else None, path)
            elif not rule.transition and self.spared is not None:
                self.spared.warn(node, rule, value, path)
        if isinstance(value, dict):
            for name, item in value.items():
                inner = node.fields.get(name) or node.more
                if inner is not None:
                    where = field_path(path, name) if name in node.fields else f"{path}[{name}]"
                    self.node(inner, item, old_field(old, name), where, unchanged=unchanged)
        elif isinstance(value, list) and node.items is not None:
            for number, (item, before) in enumerate(with_old_items(value, old, schema=node.schema)):
                self.node(node.items, item, before, f"{path}[{number}]", unchanged=unchanged)

    def warn(self, node: _Node, rule: Rule, value: Any, path: str) -> None:
        """Run a rule while the budget lasts."""
        if self.budget.turns > 0:
            with suppress(CostExceeded):
                self._judge(node, rule, value, None, path)

    def _judge(self, node: _Node, rule: Rule, value: Any, old: Any, path: str) -> None:
        variables = {"self": _cel(value, node.schema) if node.convert else value}
        if rule.transition:
            # The library's `==` minds the order of all lists, Kubernetes' not that of sets and maps.
            old = in_order_of(value, old, node.schema)
            before = _cel(old, node.schema) if node.convert else old
            variables["oldSelf"] = optional(before) if rule.optional_old else before
        where = path + rule.path if rule.path else path
        try:
            if rule.program.holds(variables, budget=self.budget):
                return
            message = _message(rule, variables, self.budget)
        except CostExceeded as error:
            if self.budget.spent:
                why = f"no further validation rules will be run due to call cost exceeds limit for rule: {rule.text}"
                raise CostExceeded(why) from error
            raise
        except CelError as error:
            self.errors.invalid(where, node.type, f'rule "{rule.text}" failed: {error}')
            return
        _note(self.errors, rule.reason, where.removeprefix("."), node.type, message)


def _message(rule: Rule, variables: Mapping[str, Any], budget: Budget) -> str:
    if rule.message_program is not None:
        try:
            told = rule.message_program.evaluate(variables, budget=budget)
        except CelError:
            told = ""
        if isinstance(told, str) and told.strip():
            return told.strip()
    return rule.message or f"failed rule: {rule.text}"


def _note(errors: FieldErrors, reason: str, path: str, kind: str, message: str) -> None:
    if reason == "FieldValueForbidden":
        errors.forbidden(path, message)
    elif reason == "FieldValueRequired":
        errors.required(path, message)
    elif reason == "FieldValueDuplicate":
        errors.duplicate(path, kind)
    else:
        errors.invalid(path, kind, message)


def _cel(value: Any, schema: JsonObject | None) -> Any:
    """Return a value as rules see it: a null field is absent, and `namespace` is there escaped and as it is."""
    if value is None or schema is None:
        return value
    if isinstance(value, dict):
        known = schema.get("properties") or {}
        return {
            (escape(k) if k in known else k): _cel(item, field_schema(schema, k))
            for k, item in value.items()
            if item is not None or k not in known
        } | {k: _cel(value[k], known[k]) for k in RESERVED_WORDS & known.keys() if value.get(k) is not None}
    if isinstance(value, list):
        items = schema.get("items")
        return [_cel(item, items) for item in value]
    if isinstance(value, str):
        return _text(value, schema.get("format", ""))
    if schema.get("type") == "number" and type(value) is int:
        return float(value)
    return value


def _text(value: str, form: str) -> Any:
    try:
        return _FORMATS.get(form, str)(value)
    except ValueError:
        return value  # Stored before the schema had that format.


def _duration(text: str) -> timedelta:
    return timedelta(seconds=parse_openapi_duration(text))


def _day(text: str) -> Any:
    return parse_datetime(f"{date.fromisoformat(text).isoformat()}T00:00:00+00:00")


_FORMATS: Mapping[str, Callable[[str], Any]] = {
    "date-time": parse_datetime,
    "datetime": parse_datetime,
    "date": _day,
    "duration": _duration,
    "byte": b64decode,
}

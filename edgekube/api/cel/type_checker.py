"""A CEL type checker with the error messages of cel-go (checker/checker.go).

An unknown type is compatible with every type. The checker can therefore miss errors, but it never rejects a
valid expression.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import reduce

from edgekube.api.cel.cel_types import BOOL, INT, UNKNOWN, CelType, list_of, map_of
from edgekube.api.cel.overloads import FUNCTIONS, METHODS, operator_type
from edgekube.api.cel.parser import LOOP_MACROS, CelSyntaxError, Node, format_error, parse
from edgekube.api.cel.undeclared_variables import TYPES

Scope = Mapping[str, CelType]
MAX_ERRORS = 20
"""The number of errors to report. Each of them repeats a line of the expression."""
MAX_TYPE_SIZE = 32
"""Larger types count as unknown, because each `{a: a}` doubles the work to compare and print a type."""


def check(text: str, scope: Scope) -> tuple[CelType, str]:
    """Infer the type of a CEL expression.

    Returns:
        The type, and a string with the type errors in cel-go's format. The string is empty if there are no
        errors.
    """
    checker = _Checker()
    try:
        kind = checker.infer(parse(text), scope)
    except (CelSyntaxError, RecursionError):
        return UNKNOWN, ""
    return kind, "\n".join(
        format_error(text, at, message=message) for at, message in sorted(set(checker.errors))[:MAX_ERRORS]
    )


def type_error(text: str, scope: Scope, *allowed: str) -> str:
    """Check the types in an expression, and return an error message or "" if it is valid.

    Args:
        text: The expression.
        scope: The type of each variable.
        *allowed: The names of the allowed result types. If there are none, every result type is allowed.
    """
    kind, errors = check(text, scope)
    if errors:
        return f"compilation failed: {errors}"
    if not allowed or not kind.certain or kind.name in allowed:
        return ""
    names = [_NAMES.get(name, name) for name in allowed]
    expected = names[0] if len(names) == 1 else f"one of [{' '.join(names)}]"
    return f"must evaluate to {expected} but got {kind}"


_NAMES = {"null": "null_type"}


class _Checker:
    """Infers the type of each part of one CEL expression, and collects the type errors."""

    def __init__(self) -> None:
        self.errors: list[tuple[int, str]] = []

    def infer(self, node: Node, scope: Scope) -> CelType:
        """Infer the type of a syntax tree node, and record any type errors in the node."""
        if node.kind == "constant":
            return CelType(node.name)
        kind = _HANDLERS[node.kind](self, node, scope)
        return kind if kind.size <= MAX_TYPE_SIZE else UNKNOWN

    def _infer_all(self, nodes: Sequence[Node], scope: Scope) -> list[CelType]:
        return [self.infer(node, scope) for node in nodes]

    def message(self, node: Node, scope: Scope) -> CelType:
        """Type-check the field values of a CEL `Object` or `JSONPatch` literal.

        The result is always `UNKNOWN`, because the type of the literal itself is not inferred.
        """
        self._infer_all(node.parts, scope)
        return UNKNOWN

    def items(self, node: Node, scope: Scope) -> CelType:
        """Return the CEL type of a list or map literal."""
        parts = self._infer_all(node.parts, scope)
        if node.kind == "list":
            return list_of(_common(parts))
        return map_of(_common(parts[1::2]), _common(parts[::2]))

    def optional_item(self, node: Node, scope: Scope) -> CelType:
        """Return the CEL type of the value inside an optional literal item, such as `?a` in `[?a]`."""
        kind = self.infer(node.parts[0], scope)
        return kind.of[0] if kind.name == "optional" else UNKNOWN

    def variable(self, node: Node, scope: Scope) -> CelType:
        """Return the type of a variable, and record an error if it is not declared."""
        if node.name not in scope and node.name not in TYPES:
            self.errors.append((node.at, f"undeclared reference to '{node.name}' (in container '')"))
        return scope.get(node.name, UNKNOWN)

    def select(self, node: Node, scope: Scope) -> CelType:
        """Return the CEL type of a field selection such as `a.b`."""
        return self._select(node, self.infer(node.parts[0], scope), node.at)

    def _select(self, node: Node, of: CelType, at: int) -> CelType:
        optional = of.name == "optional"
        found = self._field(node, of.of[0] if optional else of, at)
        return CelType("optional", (found,)) if optional or node.optional else found

    def _field(self, node: Node, of: CelType, at: int) -> CelType:
        if of.open:
            return of
        if of.name == "map":
            return of.of[1]
        if of.fields is None:
            self.errors.append((at, f"type '{of}' does not support field selection"))
            return UNKNOWN
        if node.name not in of.fields:
            self.errors.append((at, f"undefined field '{node.name}'"))
            return UNKNOWN
        return of.fields[node.name]

    def call(self, node: Node, scope: Scope) -> CelType:
        """Return the CEL result type of a function call or an operator."""
        if node.name == "has":
            field = node.parts[0]
            self._select(field, self.infer(field.parts[0], scope), node.at)
            return BOOL
        operands = self._infer_all(node.parts, scope)
        if node.name[0] not in "_@!-":
            return FUNCTIONS.get(node.name, UNKNOWN)
        found = operator_type(node.name, operands)
        if found is None:
            self._no_overload(node, f"({', '.join(map(str, operands))})", operands)
        return found or UNKNOWN

    def _no_overload(self, node: Node, called: str, operands: Sequence[CelType]) -> None:
        if all(side.certain for side in operands):
            message = f"found no matching overload for '{node.name}' applied to '{called}'"
            self.errors.append((node.at, message))

    def method(self, node: Node, scope: Scope) -> CelType:
        """Return the CEL result type of a method call."""
        receiver, *arguments = self._infer_all(node.parts, scope)
        if receiver.name == "optional":
            return _unwrapped(node.name, receiver.of[0])
        if node.name not in METHODS or receiver.name == "?":
            return UNKNOWN
        receiver_types, result_type = METHODS[node.name]
        if not receiver.open and receiver.name not in receiver_types:
            self._no_overload(node, f"{receiver}.({', '.join(map(str, arguments))})", [receiver, *arguments])
            return UNKNOWN
        return result_type

    def macro(self, node: Node, scope: Scope) -> CelType:
        """Return the result type of a CEL macro such as `all` or `map`.

        The expressions inside the macro are type-checked with the macro's variables in scope.
        """
        target, *bodies = node.parts
        range_type = self.infer(target, scope)
        if node.name not in LOOP_MACROS:
            self._infer_all(bodies, {**scope, **dict.fromkeys(node.variables, UNKNOWN)})
            return UNKNOWN
        if not range_type.open and range_type.name not in {"list", "map", "optional"}:
            message = "(must be list, map, or dynamic)"
            self.errors.append(
                (target.at, f"expression of type '{range_type}' cannot be range of a comprehension {message}")
            )
            range_type = UNKNOWN
        key, value = (
            range_type.of
            if range_type.name == "map"
            else (INT, range_type.of[0] if range_type.name == "list" else range_type)
        )
        if range_type.name == "optional":
            key = value = UNKNOWN
        item = key if range_type.name == "map" else value
        kinds = (item,) if len(node.variables) == 1 else (UNKNOWN if range_type.open else key, value)
        body_types = self._infer_all(bodies, {**scope, **dict(zip(node.variables, kinds, strict=True))})
        if node.name == "filter":
            return list_of(item)
        if node.name in {"map", "transformList"}:
            return list_of(body_types[-1])
        return UNKNOWN if node.name.startswith("transform") else BOOL


_HANDLERS: Mapping[str, Callable[[_Checker, Node, Scope], CelType]] = {
    "name": _Checker.variable,
    "select": _Checker.select,
    "call": _Checker.call,
    "method": _Checker.method,
    "message": _Checker.message,
    "list": _Checker.items,
    "map": _Checker.items,
    "macro": _Checker.macro,
    "optional_item": _Checker.optional_item,
}


def _common(kinds: Sequence[CelType]) -> CelType:
    """Return the CEL type that all of `kinds` share, or `UNKNOWN` if they have no common type."""
    return (
        reduce(lambda one, other: one if one == other and one.read is None else UNKNOWN, kinds)
        if kinds
        else UNKNOWN
    )


def _unwrapped(method: str, inner: CelType) -> CelType:
    if method == "hasValue":
        return BOOL
    if method == "value" or (method == "orValue" and not inner.open):
        return inner
    return UNKNOWN

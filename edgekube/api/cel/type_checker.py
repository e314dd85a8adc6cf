"""
The CEL type checker, with cel-go's error messages (cel-go checker/checker.go).

Whatever is not known here may be anything: there are mistakes that are not found, and none that is not one.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import reduce

from edgekube.api.cel.cel_types import BOOL, INT, UNKNOWN, CelType, list_of, map_of
from edgekube.api.cel.overloads import FUNCTIONS, METHODS, operator_type
from edgekube.api.cel.parser import LOOP_MACROS, CelSyntaxError, Node, format_error, parse
from edgekube.api.cel.undeclared_variables import TYPES

Scope = Mapping[str, CelType]


def check(text: str, scope: Scope) -> tuple[CelType, str]:
    """Return an expression's type, and its mistakes as cel-go prints them ("" for none)."""
    checker = _Checker()
    try:
        kind = checker.infer(parse(text), scope)
    except (CelSyntaxError, RecursionError):
        return UNKNOWN, ""
    return kind, "\n".join(format_error(text, at, message=why) for at, why in sorted(set(checker.mistakes)))


def type_error(text: str, scope: Scope, *wanted: str) -> str:
    """Return the error message for an expression whose type is not one of `wanted`; "" when valid."""
    kind, found = check(text, scope)
    if found:
        return f"compilation failed: {found}"
    if not wanted or not kind.certain or kind.name in wanted:
        return ""
    names = [_NAMES.get(name, name) for name in wanted]
    one = names[0] if len(names) == 1 else f"one of [{' '.join(names)}]"
    return f"must evaluate to {one} but got {kind}"


_NAMES = {"null": "null_type"}


class _Checker:
    """Infers the types of one expression."""

    def __init__(self) -> None:
        self.mistakes: list[tuple[int, str]] = []

    def infer(self, node: Node, scope: Scope) -> CelType:
        """Return a part's type."""
        if node.kind == "constant":
            return CelType(node.name)
        return _PARTS[node.kind](self, node, scope)

    def _each(self, nodes: Sequence[Node], scope: Scope) -> list[CelType]:
        return [self.infer(node, scope) for node in nodes]

    def message(self, node: Node, scope: Scope) -> CelType:
        """Check the fields of an `Object` or `JSONPatch` literal, whose own type is not known."""
        self._each(node.parts, scope)
        return UNKNOWN

    def items(self, node: Node, scope: Scope) -> CelType:
        """A list or a map."""
        parts = self._each(node.parts, scope)
        if node.kind == "list":
            return list_of(_common(parts))
        return map_of(_common(parts[1::2]), _common(parts[::2]))

    def optional_item(self, node: Node, scope: Scope) -> CelType:
        """Return the type that an item marked with `?` contributes to a list or map."""
        kind = self.infer(node.parts[0], scope)
        return kind.of[0] if kind.name == "optional" else UNKNOWN

    def variable(self, node: Node, scope: Scope) -> CelType:
        """A name that stands alone."""
        if node.name not in scope and node.name not in TYPES:
            self.mistakes.append((node.at, f"undeclared reference to '{node.name}' (in container '')"))
        return scope.get(node.name, UNKNOWN)

    def select(self, node: Node, scope: Scope) -> CelType:
        """A field of something."""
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
            self.mistakes.append((at, f"type '{of}' does not support field selection"))
            return UNKNOWN
        if node.name not in of.fields:
            self.mistakes.append((at, f"undefined field '{node.name}'"))
            return UNKNOWN
        return of.fields[node.name]

    def call(self, node: Node, scope: Scope) -> CelType:
        """A function or an operator."""
        if node.name == "has":
            field = node.parts[0]
            self._select(field, self.infer(field.parts[0], scope), node.at)
            return BOOL
        sides = self._each(node.parts, scope)
        if node.name[0] not in "_@!-":
            return FUNCTIONS.get(node.name, UNKNOWN)
        found = operator_type(node.name, sides)
        if found is None:
            self._no_overload(node, f"({', '.join(map(str, sides))})", sides)
        return found or UNKNOWN

    def _no_overload(self, node: Node, called: str, sides: Sequence[CelType]) -> None:
        if all(side.certain for side in sides):
            why = f"found no matching overload for '{node.name}' applied to '{called}'"
            self.mistakes.append((node.at, why))

    def method(self, node: Node, scope: Scope) -> CelType:
        """Return the type of a method call."""
        on, *given = self._each(node.parts, scope)
        if on.name == "optional":
            return _unwrapped(node.name, on.of[0])
        if node.name not in METHODS or on.name == "?":
            return UNKNOWN
        takes, gives = METHODS[node.name]
        if not on.open and on.name not in takes:
            self._no_overload(node, f"{on}.({', '.join(map(str, given))})", [on, *given])
            return UNKNOWN
        return gives

    def macro(self, node: Node, scope: Scope) -> CelType:
        """Return the type of a macro, and check its bodies with the variables that it binds."""
        target, *bodies = node.parts
        over = self.infer(target, scope)
        if node.name not in LOOP_MACROS:
            self._each(bodies, {**scope, **dict.fromkeys(node.variables, UNKNOWN)})
            return UNKNOWN
        if not over.open and over.name not in {"list", "map", "optional"}:
            why = "(must be list, map, or dynamic)"
            self.mistakes.append(
                (target.at, f"expression of type '{over}' cannot be range of a comprehension {why}")
            )
            over = UNKNOWN
        key, value = over.of if over.name == "map" else (INT, over.of[0] if over.name == "list" else over)
        if over.name == "optional":
            key = value = UNKNOWN
        item = key if over.name == "map" else value
        kinds = (item,) if len(node.variables) == 1 else (UNKNOWN if over.open else key, value)
        found = self._each(bodies, {**scope, **dict(zip(node.variables, kinds, strict=True))})
        if node.name == "filter":
            return list_of(item)
        if node.name in {"map", "transformList"}:
            return list_of(found[-1])
        return UNKNOWN if node.name.startswith("transform") else BOOL


_PARTS: Mapping[str, Callable[[_Checker, Node, Scope], CelType]] = {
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
    """Return the type of all items, so far as they have one."""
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

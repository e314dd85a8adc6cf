"""Translate a syntax tree into source text for the CEL library.

The library accepts only text, and it lacks several features that Kubernetes has. The translation expresses
them with helper functions. It also adds a call to every loop, which lets the cost budget stop the loop.

| Expression | Translation |
|---|---|
| `l.all(x, p(x))` | `l.all(__1, __turn__() ? p(__1) : false)` |
| `l.all(i, v, p(i, v))` | `l.__pairs__().all(__1, __turn__() ? p(__1.k, __1.v) : false)` |
| `cel.bind(x, a, f(x))` | `[a].map(__1, __turn__(), f(__1))[0]` |
| `a.?b.c` | `a.__select__("b").__select__("c")` |
| `[a, ?b]` | `([a] + b.__list__())` |
| `Object.spec{replicas: 1}` | `{"replicas": 1}` |

Every bound variable gets a new name, so an expression cannot rebind a variable of the translation. The
caller must reject free variables and functions whose names start with `RESERVED_PREFIX`. Together, these
rules ensure that a variable has the same value at run time as in the tree on which its size was estimated.
"""

from collections.abc import Mapping, Sequence
from itertools import count

from edgekube.api.cel.comprehensions import MAP, MERGE, PAIRS
from edgekube.api.cel.lists import SORT_PAIRS
from edgekube.api.cel.optionals import ENTRY, FIRST, FLAT, LIST, SELECT
from edgekube.api.cel.parser import CONDITIONAL, INDEX_OPERATORS, PRECEDENCE, Node
from edgekube.api.cel.quantifiers import UNDECIDED, lenient_predicate, lenient_result
from edgekube.api.cel.standard import IN_UTC, PRINTABLE, SIZE, TIME_PARTS

RESERVED_PREFIX = "__"
CHARGE_FUNCTION = "__turn__"
MATCHES = "__matches__"

Scope = Mapping[str, str]
"""The translation of each bound variable, by its name in the expression."""

_BINARY_SYMBOLS = {"@in" if symbol == "in" else f"_{symbol}_": symbol for symbol in PRECEDENCE}
_UNARY_OPERATORS = frozenset({"!_", "-_"})
_LOGICAL_OR = PRECEDENCE["||"]
_UNARY = max(PRECEDENCE.values()) + 1
_MEMBER = _UNARY + 1
_RENAMED_FUNCTIONS = {"matches": MATCHES, "size": SIZE}
_PREDICATE_MACROS = frozenset({"all", "exists", "exists_one", "existsOne", "filter"})
_RESULT_CONVERSIONS = {
    "bind": "[0]",
    "sortBy": f".{SORT_PAIRS}()",
    "optMap": f".{FIRST}()",
    "optFlatMap": f".{FLAT}()",
    "transformMap": f".{MAP}()",
    "transformMapEntry": f".{MERGE}()",
}
"""For the macros that are translated to `map`, the suffix that turns the list into the macro's result."""


def rewrite(tree: Node, *, lenient: bool = False) -> str:
    """Translate a CEL syntax tree into equivalent source text for the third-party CEL library.

    Args:
        tree: The syntax tree from `parser.parse`.
        lenient: Whether the `all` and `exists` macros continue with the next item after an error. See the
            `quantifiers` module.
    """
    return _Translator(lenient=lenient).translate(tree, {})


class _Translator:
    """Translates one CEL syntax tree into source text, and gives each macro a unique number."""

    def __init__(self, *, lenient: bool) -> None:
        self._lenient = lenient
        self._macro_numbers = count(1)

    def translate(self, node: Node, scope: Scope, *, precedence: int = 0) -> str:
        """Translate a syntax tree node into CEL source text.

        The text is put in parentheses only if the node's operator precedence is lower than `precedence`.
        """
        match node.kind:
            case "constant":
                text = node.literal
            case "name":
                text = scope.get(node.name, node.name)
            case "select":
                operand = self.translate(node.parts[0], scope, precedence=_MEMBER)
                text = f'{operand}.{SELECT}("{node.name}")' if node.optional else f"{operand}.{node.name}"
            case "call" | "method":
                text = self._operator(node, scope) or self._function(node, scope)
            case "macro":
                text = self._macro(node, scope)
            case "list":
                text = self._list(node.parts, scope)
            case "map" | "message":
                text = self._map(node.parts, scope)
            case "optional_item":
                text = self.translate(node.parts[0], scope, precedence=precedence)
        # The library limits the depth of parentheses, so a chain such as `a + b + c` must not get any.
        return f"({text})" if _precedence(node) < precedence else text

    def _join(self, nodes: Sequence[Node], scope: Scope) -> str:
        return ", ".join([self.translate(node, scope) for node in nodes])

    def _operator(self, node: Node, scope: Scope) -> str | None:
        """Translate an operator node into CEL source text. Return None for a function call node."""
        if node.name == CONDITIONAL:
            condition = self.translate(node.parts[0], scope, precedence=_LOGICAL_OR)
            if_true = self.translate(node.parts[1], scope, precedence=_LOGICAL_OR)
            return f"{condition} ? {if_true} : {self.translate(node.parts[2], scope)}"
        if symbol := _BINARY_SYMBOLS.get(node.name):
            left = self.translate(node.parts[0], scope, precedence=PRECEDENCE[symbol])
            right = self.translate(node.parts[1], scope, precedence=PRECEDENCE[symbol] + 1)
            return f"{left} {symbol} {right}"
        if node.name in _UNARY_OPERATORS:
            return node.name[0] + self.translate(node.parts[0], scope, precedence=_MEMBER)
        if node.name in INDEX_OPERATORS:
            operand = self.translate(node.parts[0], scope, precedence=_MEMBER)
            index = self.translate(node.parts[1], scope)
            return f"{operand}.{SELECT}({index})" if node.optional else f"{operand}[{index}]"
        return None

    def _function(self, node: Node, scope: Scope) -> str:
        if node.name == "size" and len(node.parts) == 1 and _is_field_path(node.parts[0]):
            # SIZE is needed only for strings. Passing a list or a map to it would copy the whole value.
            path = self.translate(node.parts[0], scope)
            return f'(type({path}) == type("") ? {SIZE}({path}) : size({path}))'
        name = _RENAMED_FUNCTIONS.get(node.name, node.name).replace(".", "_")
        if node.kind == "method":
            receiver = self.translate(node.parts[0], scope, precedence=_MEMBER)
            if name in TIME_PARTS and len(node.parts) == 1:
                receiver += f".{IN_UTC}()"
            return f"{receiver}.{name}({self._join(node.parts[1:], scope)})"
        arguments = self._join(node.parts, scope)
        if name == "has" and node.parts[0].optional:
            return f"{arguments}.hasValue()"
        if name == "string":
            return f"string({PRINTABLE}({arguments}))"
        return f"{name}({arguments})"

    def _macro(self, node: Node, scope: Scope) -> str:
        number = next(self._macro_numbers)
        item = f"{RESERVED_PREFIX}{number}"
        items = self._macro_items(node, scope)
        translations = (item,) if len(node.variables) == 1 else (f"{item}.k", f"{item}.v")
        inner = {**scope, **dict(zip(node.variables, translations, strict=True))}

        if node.name in _PREDICATE_MACROS:
            predicate = self.translate(node.parts[1], inner, precedence=_LOGICAL_OR)
            suffix = ""
            if self._lenient and node.name in UNDECIDED:
                predicate = lenient_predicate(node.name, number, predicate=predicate)
                suffix = lenient_result(node.name, number)
            return f"{items}.{node.name}({item}, {_metered(predicate)}){suffix}"

        condition = f"{CHARGE_FUNCTION}()"
        if len(node.parts) > 2:
            condition = _metered(self.translate(node.parts[1], inner, precedence=_LOGICAL_OR))
        result = self.translate(node.parts[-1], inner)
        if node.name == "sortBy":
            result = f"[{result}, {item}]"
        elif node.name == "transformMap":
            result = f"[{item}.k, {result}]"
        return f"{items}.map({item}, {condition}, {result}){_RESULT_CONVERSIONS.get(node.name, '')}"

    def _macro_items(self, node: Node, scope: Scope) -> str:
        """Return the CEL source text of the list or map that a macro such as `all` loops over."""
        if node.name == "bind":
            return f"[{self.translate(node.parts[0], scope)}]"
        receiver = self.translate(node.parts[0], scope, precedence=_MEMBER)
        if node.name in {"optMap", "optFlatMap"}:
            return f"{receiver}.{LIST}()"
        return receiver if len(node.variables) == 1 else f"{receiver}.{PAIRS}()"

    def _list(self, items: Sequence[Node], scope: Scope) -> str:
        if not any(item.kind == "optional_item" for item in items):
            return f"[{self._join(items, scope)}]"
        lists = [
            f"{self.translate(item, scope, precedence=_MEMBER)}.{LIST}()"
            if item.kind == "optional_item"
            else f"[{self.translate(item, scope)}]"
            for item in items
        ]
        return f"({' + '.join(lists)})"

    def _map(self, parts: Sequence[Node], scope: Scope) -> str:
        entries = [
            (self.translate(key, scope), self.translate(value, scope), value.kind == "optional_item")
            for key, value in zip(parts[::2], parts[1::2], strict=True)
        ]
        if not any(optional for _, _, optional in entries):
            return "{" + ", ".join(f"{key}: {value}" for key, value, _ in entries) + "}"
        pair_lists = [
            f"{ENTRY}({key}, {value})" if optional else f"[[{key}, {value}]]"
            for key, value, optional in entries
        ]
        return f"{MAP}({' + '.join(pair_lists)})"


def _metered(predicate: str) -> str:
    """Wrap a CEL predicate so that each evaluation is first charged to the cost budget.

    The wrapper uses the `? :` operator instead of `&&`. With `&&`, CEL would ignore a budget error whenever
    the predicate is false.
    """
    return f"{CHARGE_FUNCTION}() ? {predicate} : false"


def _precedence(node: Node) -> int:
    """Return the operator precedence of the source text that is generated for a syntax node."""
    if node.kind != "call":
        return _MEMBER
    if node.name == CONDITIONAL:
        return 0
    if node.name in _BINARY_SYMBOLS:
        return PRECEDENCE[_BINARY_SYMBOLS[node.name]]
    return _UNARY if node.name in _UNARY_OPERATORS else _MEMBER


def _is_field_path(node: Node) -> bool:
    """Return whether a syntax tree node has the form `a.b.c`, which is cheap to evaluate twice."""
    while node.kind == "select" and not node.optional:
        node = node.parts[0]
    return node.kind == "name"

"""Parse a CEL expression into a syntax tree (CEL language definition, "Syntax").

This is the only code that reads the syntax of an expression. The parser also recognizes macros and
namespaced functions, so that all users of the tree agree on what is called and where variables are bound.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal

from edgekube.api.cel.cel_types import ESCAPED, RESERVED_WORDS
from edgekube.api.cel.lexer import LITERAL_KINDS, Token, literal_value, tokenize
from edgekube.api.cel.namespaced_functions import NAMESPACES

MAX_LENGTH = 16 * 1024
"""The maximum number of characters in an expression."""
MAX_NESTING = 100
"""The maximum nesting depth of brackets and conditionals."""
MAX_HEIGHT = 200
"""The maximum height of the tree, which also grows with chains such as `a + b + c` and `a.b.c`."""
PRECEDENCE = {
    "||": 1,
    "&&": 2,
    **dict.fromkeys(("<", "<=", ">", ">=", "==", "!=", "in"), 3),
    **dict.fromkeys(("+", "-"), 4),
    **dict.fromkeys(("*", "/", "%"), 5),
}
"""The binary operators. A higher number binds more tightly."""
CONDITIONAL = "_?_:_"
INDEX_OPERATORS = frozenset({"_[_]", "_[?_]"})

_ONE_VARIABLE_MACROS = (
    *("all", "exists", "exists_one", "existsOne", "filter", "map"),
    *("sortBy", "optMap", "optFlatMap"),
)
_TRANSFORM_MACROS = ("transformList", "transformMap", "transformMapEntry")
_MACRO_VARIABLE_COUNTS = {
    **{(name, 2): 1 for name in _ONE_VARIABLE_MACROS},
    ("map", 3): 1,
    **{(name, 3): 2 for name in ("all", "exists", "existsOne", *_TRANSFORM_MACROS)},
    **{(name, 4): 2 for name in _TRANSFORM_MACROS},
}
"""The number of leading arguments that declare variables, by macro name and number of arguments."""
LOOP_MACROS = frozenset({"all", "exists", "exists_one", "existsOne", "filter", "map", *_TRANSFORM_MACROS})
"""The macros that cel-go's standard and comprehension libraries define for lists and maps."""

Kind = Literal[
    "constant", "name", "select", "call", "method", "macro", "list", "map", "message", "optional_item"
]


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the syntax tree.

    | Kind | Example | `name` | `parts` |
    |---|---|---|---|
    | constant | `1.5` | the CEL type | |
    | name | `self` | the variable | |
    | select | `a.b` | the field | the operand |
    | call | `f(a)`, `sets.contains(a, b)`, `a + b` | the function, or `_+_` as in cel-go | the arguments |
    | method | `a.f(b)` | the function | the receiver and the arguments |
    | macro | `a.all(x, b)`, `cel.bind(x, a, b)` | `all`, `bind` | `a` and the bodies |
    | list | `[a, b]` | | the items |
    | map, message | `{a: b}`, `Object{a: b}` | | alternating keys and values |
    | optional_item | `?a` in `[?a]`, `b` in `{?a: b}` | | the optional value |

    Attributes:
        at: The offset in the expression at which cel-go reports errors about this node.
        value: The value of a constant.
        variables: The variables that a macro binds. They are visible in all parts except the first.
        optional: Whether a field selection or index is marked with `?`, or follows one that is.
        height: The number of nodes on the longest path from this node to a leaf.
    """

    kind: Kind
    at: int
    name: str = ""
    parts: "tuple[Node, ...]" = ()
    value: Any = field(default=None, kw_only=True)
    variables: tuple[str, ...] = field(default=(), kw_only=True)
    optional: bool = field(default=False, kw_only=True)
    height: int = field(init=False)

    def __post_init__(self) -> None:
        height = 1 + max(part.height for part in self.parts) if self.parts else 1
        object.__setattr__(self, "height", height)

    def walk(self) -> "Iterator[Node]":
        """Yield this syntax tree node and all its descendants."""
        pending = [self]
        while pending:
            node = pending.pop()
            yield node
            pending.extend(node.parts)


class CelSyntaxError(Exception):
    """A CEL expression is malformed, too long or too deeply nested."""


@lru_cache(maxsize=4)
def parse(text: str) -> Node:
    """Return the syntax tree of a CEL expression.

    Recent results are cached, so that checking and then compiling an expression parses it only once.

    Raises:
        CelSyntaxError: The expression is malformed, too long or too deeply nested.
    """
    if len(text) > MAX_LENGTH:
        raise CelSyntaxError(f"expression is longer than {MAX_LENGTH} characters")
    try:
        return _Parser(text).parse()
    except RecursionError as error:
        raise CelSyntaxError("expression is nested too deeply") from error


def format_error(text: str, at: int, *, message: str) -> str:
    """Format an error as cel-go does, with the source line and a caret under the error.

    Args:
        text: The whole expression.
        at: The offset of the error in `text`, in characters.
        message: The description of the error.
    """
    before = text[:at].split("\n")
    line = len(before)
    column = len(before[-1])
    source = text.split("\n")[line - 1].replace("\t", " ")
    return f"ERROR: <input>:{line}:{column + 1}: {message}\n | {source}\n | {'.' * column}^"


class _Parser:
    """A recursive-descent parser for one CEL expression."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = tokenize(text)
        self._position = 0
        self._nesting = 0

    def parse(self) -> Node:
        tree = self._expression()
        if self._peek().kind != "end":
            raise self._unexpected("<EOF>")
        if tree.height > MAX_HEIGHT:
            raise self._error(tree.at, f"expression has more than {MAX_HEIGHT} nested or chained operations")
        return tree

    def _peek(self, ahead: int = 0) -> Token:
        return self._tokens[min(self._position + ahead, len(self._tokens) - 1)]

    def _advance(self) -> Token:
        self._position += 1
        return self._tokens[self._position - 1]

    def _accept(self, symbol: str) -> Token | None:
        return self._advance() if self._tokens[self._position].text == symbol else None

    def _expect(self, symbol: str) -> None:
        if not self._accept(symbol):
            raise self._unexpected(f"'{symbol}'")

    def _error(self, at: int, message: str) -> CelSyntaxError:
        return CelSyntaxError(format_error(self._text, at, message=message))

    def _unexpected(self, expected: str) -> CelSyntaxError:
        token = self._peek()
        return self._error(token.at, f"Syntax error: mismatched input '{token.text}' expecting {expected}")

    def _expression(self) -> Node:
        self._nesting += 1
        if self._nesting > MAX_NESTING:
            raise self._error(self._peek().at, f"expression is nested more than {MAX_NESTING} levels deep")
        node = self._binary(1)
        if question := self._accept("?"):
            if_true = self._binary(1)
            self._expect(":")
            node = Node("call", question.at, CONDITIONAL, (node, if_true, self._expression()))
        self._nesting -= 1
        return node

    def _binary(self, min_precedence: int) -> Node:
        left = self._unary()
        while (precedence := PRECEDENCE.get(self._peek().text, 0)) >= min_precedence:
            operators = [self._advance()]
            operands = [left, self._binary(precedence + 1)]
            while operators[0].text in {"||", "&&"} and (operator := self._accept(operators[0].text)):
                operators.append(operator)
                operands.append(self._binary(precedence + 1))
            left = _balanced(operators, operands)
        return left

    def _unary(self) -> Node:
        operators = []
        while self._peek().text in {"!", "-"}:
            operators.append(self._advance())
        node = self._member(self._primary())
        for operator in reversed(operators):
            node = Node("call", operator.at, f"{operator.text}_", (node,))
        return node

    def _member(self, node: Node) -> Node:
        while opening := self._accept(".") or self._accept("["):
            marked = bool(self._accept("?"))
            optional = marked or node.optional
            if opening.text == "[":
                name = "_[?_]" if marked else "_[_]"
                node = Node("call", opening.at, name, (node, self._expression()), optional=optional)
                self._expect("]")
                continue
            if self._peek().kind != "name":
                raise self._unexpected("IDENTIFIER")
            name = self._advance().text
            if not marked and (bracket := self._accept("(")):
                node = self._method(bracket.at, name, parts=(node, *self._arguments()))
            else:
                node = Node("select", opening.at, name, (node,), optional=optional)
        return node

    def _method(self, at: int, name: str, *, parts: tuple[Node, ...]) -> Node:
        """Return the syntax tree node for a call of the form `receiver.name(arguments)`.

        The call can be a namespaced function such as `sets.contains`, a macro or an ordinary method.
        """
        receiver = parts[0]
        arguments = parts[1:]
        namespace = receiver.name if receiver.kind == "name" else ""
        if name in NAMESPACES.get(namespace, ()):
            return Node("call", at, f"{namespace}.{name}", arguments)
        if (namespace, name, len(arguments)) == ("cel", "bind", 3):
            return Node("macro", at, name, arguments[1:], variables=self._variables(arguments[:1]))
        if count := _MACRO_VARIABLE_COUNTS.get((name, len(arguments))):
            variables = self._variables(arguments[:count])
            return Node("macro", at, name, (receiver, *arguments[count:]), variables=variables)
        return Node("method", at, name, parts)

    def _variables(self, arguments: Sequence[Node]) -> tuple[str, ...]:
        for argument in arguments:
            if argument.kind != "name":
                raise self._error(argument.at, "argument must be a simple name")
        names = tuple(argument.name for argument in arguments)
        if len(set(names)) < len(names):
            raise self._error(arguments[-1].at, f"duplicate variable name: {names[-1]}")
        return names

    def _primary(self) -> Node:
        token = self._peek()
        if token.kind in LITERAL_KINDS:
            try:
                value = literal_value(token, is_negated=self._peek(-1).text == "-")
            except ValueError as error:
                raise self._error(token.at, f"invalid {token.kind} literal: {error}") from error
            return Node("constant", self._advance().at, token.kind, value=value)
        if token.kind == "name":
            return self._message() or self._identifier()
        if self._accept("("):
            node = self._expression()
            self._expect(")")
            return node
        if self._accept("["):
            return Node("list", token.at, parts=self._items("list"))
        if self._accept("{"):
            return Node("map", token.at, parts=self._items("map"))
        raise self._unexpected("an expression")

    def _identifier(self) -> Node:
        token = self._advance()
        if token.text in RESERVED_WORDS:
            raise self._error(token.at, f"reserved identifier: {token.text}")
        bracket = self._accept("(")
        if bracket is None:
            return Node("name", token.at, token.text)
        arguments = self._arguments()
        if token.text == "has" and [argument.kind for argument in arguments] != ["select"]:
            raise self._error(bracket.at, "invalid argument to has() macro")
        return Node("call", bracket.at, token.text, arguments)

    def _message(self) -> Node | None:
        """Parse a CEL message literal such as `Object.spec{replicas: 1}` (KEP-3962).

        Return None if no such literal starts at the current token.
        """
        start = self._peek()
        if start.text not in {"Object", "JSONPatch"}:
            return None
        length = 1
        while self._peek(length).text == "." and self._peek(length + 1).kind == "name":
            length += 2
        if self._peek(length).text != "{":
            return None
        self._position += length + 1
        return Node("message", start.at, parts=self._items("message"))

    def _arguments(self) -> tuple[Node, ...]:
        if self._accept(")"):
            return ()
        arguments = [self._expression()]
        while self._accept(","):
            arguments.append(self._expression())
        self._expect(")")
        return tuple(arguments)

    def _items(self, kind: Kind) -> tuple[Node, ...]:
        """Parse the contents of a list, map or message literal, up to and including its closing bracket."""
        closing = "]" if kind == "list" else "}"
        parts = []
        while self._peek().text != closing:
            optional = self._accept("?")
            if kind != "list":
                is_field = kind == "message" and self._peek(1).text == ":" and self._peek().kind == "name"
                parts.append(_field_name(self._advance()) if is_field else self._expression())
                self._expect(":")
            value = self._expression()
            parts.append(Node("optional_item", value.at, parts=(value,)) if optional else value)
            if not self._accept(","):
                break
        self._expect(closing)
        return tuple(parts)


def _balanced(operators: Sequence[Token], operands: Sequence[Node]) -> Node:
    """Join operands into a balanced tree, as cel-go does.

    This keeps the tree shallow for a long chain of `||` or `&&`.
    """
    if not operators:
        return operands[0]
    middle = len(operators) // 2
    operator = operators[middle]
    left = _balanced(operators[:middle], operands[: middle + 1])
    right = _balanced(operators[middle + 1 :], operands[middle + 1 :])
    return Node("call", operator.at, "@in" if operator.text == "in" else f"_{operator.text}_", (left, right))


def _field_name(token: Token) -> Node:
    """Convert a field name in a CEL message literal to a string constant node.

    Kubernetes' escape sequences for property names are decoded.
    """
    name = token.text
    for escaped, plain in ESCAPED.items():
        name = name.replace(escaped, plain)
    if name.startswith("__"):
        name = name.removeprefix("__").removesuffix("__")
    return Node("constant", token.at, "string", value=name)

"""The CEL parser: syntax trees with positions, for type checking (CEL's language definition, "Syntax")."""

from dataclasses import dataclass

from edgekube.api.cel.lexer import tokens_of

_TWO = frozenset({"||", "&&", "<=", ">=", "==", "!="})
_RANKS = {
    "||": 1, "&&": 2, "<": 3, "<=": 3, ">": 3, ">=": 3, "==": 3, "!=": 3, "in": 3, "+": 4, "-": 4, "*": 5, "/": 5, "%": 5,
}  # fmt: skip
_CONSTANTS = {"true": "bool", "false": "bool", "null": "null"}
DEPTH_LIMIT = 100
"""Parts within parts that are read; deeper ones are nobody's by hand."""


@dataclass(frozen=True, slots=True)
class Node:
    """
    A node of the syntax tree.

    `kind` is constant (`name` is its type), name, select, call, method (the first part is what it is called on),
    list, map (keys and values in turn) or message. Operators are calls of cel-go's names: `_+_`.
    """

    kind: str
    at: int
    name: str = ""
    parts: "tuple[Node, ...]" = ()
    optional: bool = False
    """Of a select: `a.?b`."""


class CelSyntaxError(Exception):
    """A syntax error, or syntax that this parser does not know."""


def parse(text: str) -> Node:
    """Return an expression's tree; raises CelSyntaxError."""
    reader = _Reader(text)
    found = reader.expression()
    if reader.word:
        raise CelSyntaxError(text)
    return found


class _Reader:
    """A recursive-descent parser over tokens."""

    def __init__(self, text: str) -> None:
        self._words: list[tuple[str, str, int]] = []
        for token in tokens_of(text):
            before = self._words[-1] if self._words else ("", "", -1)
            joined = before[1] + token.text
            if token.kind == before[0] == "mark" and before[2] == token.at - 1 and joined in _TWO:
                self._words[-1] = ("mark", joined, before[2])
            else:
                self._words.append((token.kind, token.text, token.at))
        self._next = self._depth = 0

    @property
    def word(self) -> str:
        """The next word; "" at the end."""
        return self._words[self._next][1] if self._next < len(self._words) else ""

    @property
    def kind(self) -> str:
        """What the next word is."""
        return self._words[self._next][0] if self._next < len(self._words) else ""

    def take(self, wanted: str = "") -> int:
        """Go on, and return where the word was."""
        if not self.word or (wanted and self.word != wanted):
            raise CelSyntaxError(wanted)
        self._next += 1
        return self._words[self._next - 1][2]

    def expression(self) -> Node:
        """Read a whole one."""
        self._depth += 1
        if self._depth > DEPTH_LIMIT:
            raise CelSyntaxError("too deep")
        first = self._binary(1)
        if self.word == "?":
            at = self.take()
            then = self._binary(1)
            self.take(":")
            first = Node("call", at, "_?_:_", (first, then, self.expression()))
        self._depth -= 1
        return first

    def _binary(self, least: int) -> Node:
        left = self._unary()
        while self.kind != "text" and (rank := _RANKS.get(self.word, 0)) >= least:
            name = "@in" if self.word == "in" else f"_{self.word}_"
            at = self.take()
            left = Node("call", at, name, (left, self._binary(rank + 1)))
        return left

    def _unary(self) -> Node:
        marks: list[tuple[str, int]] = []
        while self.kind == "mark" and self.word in {"!", "-"}:
            marks.append((self.word, self.take()))
        found = self._member(self._primary())
        for mark, at in reversed(marks):
            found = Node("call", at, f"{mark}_", (found,))
        return found

    def _member(self, found: Node) -> Node:
        while self.kind == "mark" and self.word in {".", "["}:
            if self.word == "[":
                at = self.take()
                name = "_[?_]" if self.word == "?" and self.take() else "_[_]"
                found = Node("call", at, name, (found, self.expression()))
                self.take("]")
                continue
            at = self.take()
            optional = self.word == "?" and bool(self.take())
            field = self._name()
            if self.word == "(" and not optional:
                at = self.take()
                found = Node("method", at, field, (found, *self._list(")")))
            else:
                found = Node("select", at, field, (found,), optional)
        return found

    def _name(self) -> str:
        if self.kind != "name":
            raise CelSyntaxError("a name is missing")
        word = self.word
        self.take()
        return word

    def _primary(self) -> Node:
        kind, word, at = self.kind, self.word, self.take()
        if kind == "name":
            return self._named(word, at)
        if kind == "text":
            prefix = word[: min(word.find(mark) for mark in "\"'" if mark in word)]
            return Node("constant", at, "bytes" if "b" in prefix.lower() else "string")
        if kind == "number":
            return Node("constant", at, _number(word))
        if word == "(":
            inner = self.expression()
            self.take(")")
            return inner
        if word == "[":
            return Node("list", at, "", self._list("]"))
        if word == "{":
            return Node("map", at, "", self._entries())
        raise CelSyntaxError(word)

    def _named(self, word: str, at: int) -> Node:
        if word in _CONSTANTS:
            return Node("constant", at, _CONSTANTS[word])
        if word in {"Object", "JSONPatch"}:
            while self.word == ".":
                self.take()
                self._name()
            self.take("{")
            return Node("message", at, word, self._entries())
        if self.word == "(":
            return Node("call", self.take(), word, self._list(")"))
        return Node("name", at, word)

    def _list(self, end: str) -> tuple[Node, ...]:
        found: list[Node] = []
        while self.word != end:
            is_optional = self.word == "?" and bool(self.take())
            found.append(self._item(is_optional=is_optional))
            if self.word != end:
                self.take(",")
        self.take(end)
        return tuple(found)

    def _item(self, *, is_optional: bool) -> Node:
        """Read a value of a literal; an optional one has the type of what is in it."""
        found = self.expression()
        return Node("method", found.at, "value", (found,)) if is_optional else found

    def _entries(self) -> tuple[Node, ...]:
        found: list[Node] = []
        while self.word != "}":
            is_optional = self.word == "?" and bool(self.take())
            found.append(self.expression())
            self.take(":")
            found.append(self._item(is_optional=is_optional))
            if self.word != "}":
                self.take(",")
        self.take("}")
        return tuple(found)


def _number(word: str) -> str:
    if word[-1] in "uU":
        return "uint"
    return "int" if word[:2].lower() == "0x" or word.isdecimal() else "double"

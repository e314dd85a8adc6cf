"""
Optional values and fields (cel-go's OptionalTypes), which the CEL library does not have.

`a.?b.c[?d]` becomes `a.__select__("b").__select__("c").__select__(d)`: once a field is optional, so are those
below it. `x.optMap(v, e)` becomes `x.__list__().map(v, e).__first__()`. `[a, ?b]` becomes
`([a] + (b).__list__())`, and a map with `?k: v` is made of such a list of pairs.
"""

import re
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any

from edgekube.api.cel.engine import engine
from edgekube.api.cel.lexer import CLOSE, OPEN, Token, end_of, tokens_of

SELECT = "__select__"
MAPS = {"optMap": "__first__", "optFlatMap": "__flat__"}


MAX_DEPTH = 32
"""Brackets around a literal that is rewritten: each level copies all that is in it."""
_ASKS = re.compile(r"[.\[{,]\s*\?")


def uses_optionals(text: str) -> bool:
    """Whether an expression may have any."""
    return bool(_ASKS.search(text)) or "optMap" in text or "optFlatMap" in text


def rewrite_optional_items(tokens: list[Token]) -> None:
    """Rewrite the literals of lists and maps that have optional items."""
    done: list[Token] = []
    brackets: list[list[int]] = []
    """Of each that is open where it and its commas are in `done`."""
    for token in tokens:
        if token.mark and token.mark in OPEN:
            brackets.append([len(done)])
        elif token.mark == "," and brackets:
            brackets[-1].append(len(done))
        elif token.mark and token.mark in CLOSE and brackets:
            start, *_ = cuts = [*brackets.pop(), len(done)]
            marks = done[start].mark + token.mark
            is_literal = marks == "{}" or (marks == "[]" and not _follows_value(done, start))
            is_literal &= len(brackets) < MAX_DEPTH
            if is_literal and any(at + 1 < end and done[at + 1].mark == "?" for at, end in pairwise(cuts)):
                items = [done[at + 1 : end] for at, end in pairwise(cuts) if at + 1 < end]
                done[start:] = _joined(items, is_map=marks == "{}")
                continue
        done.append(token)
    tokens[:] = done


def _joined(items: list[list[Token]], *, is_map: bool) -> list[Token]:
    found = tokens_of(" __map__([]" if is_map else " ([]")
    for item in items:
        is_optional = item[0].mark == "?"
        before, after = _ITEMS[is_map, is_optional]
        if is_map and (colon := end_of(item, 1 if is_optional else 0, ":")) < len(item):
            item[colon : colon + 1] = tokens_of(",")
        found += (*tokens_of(before), *item[is_optional:], *tokens_of(after))
    return [*found, *tokens_of(")")]


_ITEMS = {
    (False, False): ("+[", "]"), (False, True): ("+(", ").__list__()"),
    (True, False): ("+[[", "]]"), (True, True): ("+__entry__(", ")"),
}  # fmt: skip
"""What stands around an item, by whether it is a map's and whether it is optional."""


def _follows_value(tokens: list[Token], index: int) -> bool:
    """Whether a bracket takes an item of what is before it, rather than begin a list."""
    if not index or tokens[index - 1].text == "in":
        return False
    return tokens[index - 1].kind in {"name", "text"} or tokens[index - 1].mark in {")", "]", "}"}


def rewrite_optionals(tokens: list[Token]) -> None:
    """Rewrite optional fields, items and maps."""
    _Chain(tokens).rewrite()
    for index in range(1, len(tokens) - 1):
        token, after = tokens[index], tokens[index + 1]
        if token.text in MAPS and tokens[index - 1].mark == "." and after.mark == "(":
            end = end_of(tokens, index + 2, ")")
            if end < len(tokens):
                tokens[end].text += f".{MAPS[token.text]}()"
                token.text = "__list__().map"
    for index in range(len(tokens) - 1):
        if tokens[index].text == "has" and tokens[index + 1].mark == "(":
            end = end_of(tokens, index + 2, ")")
            if end < len(tokens) and tokens[end - 1].text.startswith(SELECT):
                tokens[index].text = ""
                tokens[end].text += ".hasValue()"


class _Chain:
    """Rewrites a chain of selections, some of which are optional."""

    def __init__(self, tokens: list[Token]) -> None:
        self.tokens = tokens
        self.optional = False
        self.open: list[bool] = []
        """Of each bracket that is open whether it takes an item of something optional."""

    def rewrite(self) -> None:
        index = 0
        while index < len(self.tokens):
            index += self._step(index)

    def _step(self, index: int) -> int:
        """Look at one token; return how many are done."""
        token = self.tokens[index]
        following = [one.mark or one.kind for one in self.tokens[index + 1 : index + 4]]
        asked = following[:1] == ["?"]
        if token.mark == "." and (asked or self.optional):
            name = index + 2 if asked else index + 1
            if following[asked : asked + 1] == ["name"] and following[asked + 1 : asked + 2] != ["("]:
                self.tokens[name].text = f'{SELECT}("{self.tokens[name].text}")'
                if asked:
                    self.tokens[index + 1].text = ""
                self.optional = True
                return name - index + 1
        if token.mark == "[" and ((asked and _follows_value(self.tokens, index)) or self.optional):
            token.text = f".{SELECT}("
            if asked:
                self.tokens[index + 1].text = ""
            self.open.append(True)
            self.optional = False
            return 1 + asked
        self._other(token)
        return 1

    def _other(self, token: Token) -> None:
        if token.mark and token.mark in OPEN:
            self.open.append(False)
        self.optional = False
        if token.mark and token.mark in CLOSE and self.open:
            self.optional = self.open.pop()
            if self.optional:
                token.text = ")"


def optional(value: Any) -> Any:
    """Return an optional value; None is `optional.none()`."""
    kind = engine().OptionalValue
    return kind.none() if value is None else kind.of(value)


def _select(value: Any, key: Any) -> Any:
    kind = engine().OptionalValue
    if isinstance(value, kind):
        if not value.has_value():
            return value
        value = value.value()
    if isinstance(value, dict):
        return kind.of(value[key]) if key in value else kind.none()
    if isinstance(value, list) and isinstance(key, int):
        return kind.of(value[key]) if 0 <= key < len(value) else kind.none()
    raise ValueError("no such overload")


def _list(value: Any) -> list[Any]:
    return [value.value()] if value.has_value() else []


def _first(found: list[Any]) -> Any:
    return optional(found[0] if found else None)


def _flat(found: list[Any]) -> Any:
    """Return the optional value in a list; the library takes what is in it out by itself."""
    empty = found and isinstance(found[0], engine().OptionalValue)
    return found[0] if empty else _first(found)


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    SELECT: _select, "__list__": _list, "__first__": _first, "__flat__": _flat, "__map__": dict,
    "__entry__": lambda key, value: [[key, item] for item in _list(value)],
}  # fmt: skip

"""Tokens of a CEL expression, for rewriting it."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

_TOKEN = re.compile(
    r"""(?P<space>\s+|//[^\n]*)
    |(?P<text>(?:[rR][bB]?|[bB][rR])(?:\"\"\".*?\"\"\"|'''.*?'''|"[^"\n]*"|'[^'\n]*')
        |[bB]?(?:\"\"\"(?:\\.|[^\\])*?\"\"\"|'''(?:\\.|[^\\])*?'''
        |"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'))
    |(?P<name>[A-Za-z_][A-Za-z0-9_]*)
    |(?P<number>0[xX][0-9a-fA-F]+[uU]?|\d[\w.]*(?:(?<=\d[eE])[+-]\d+)?)
    |(?P<mark>.)""",
    re.VERBOSE | re.DOTALL,
)
OPEN, CLOSE = "([{", ")]}"


@dataclass(slots=True)
class Token:
    """A token; `text` may be changed, `mark` keeps the original punctuation ("" for other tokens)."""

    kind: str
    text: str
    space: str
    mark: str = ""
    at: int = 0
    """Where it stood."""


def tokens_of(text: str) -> list[Token]:
    """Take an expression apart."""
    found: list[Token] = []
    space = ""
    for match in _TOKEN.finditer(text):
        kind, word = match.lastgroup or "mark", match.group()
        if kind == "space":
            space = " "
            continue
        found.append(Token(kind, word, space, word if kind == "mark" else "", match.start()))
        space = ""
    return found


def text_of(tokens: Sequence[Token]) -> str:
    """Put it together again."""
    return "".join(token.space + token.text for token in tokens)


def end_of(tokens: Sequence[Token], start: int, ends: str) -> int:
    """Return the position of the first of `ends` that closes the call whose argument begins at `start`."""
    depth = 0
    for index in range(start, len(tokens)):
        mark = tokens[index].mark
        if not depth and mark and mark in ends:
            return index
        if mark and mark in OPEN:
            depth += 1
        elif mark and mark in CLOSE:
            depth -= 1
    return len(tokens)

"""Undeclared variables of CEL expressions."""

from collections.abc import Collection, Iterator

from edgekube.api.cel.lexer import tokens_of

TYPES = frozenset({
    "bool", "bytes", "double", "duration", "google", "int", "list", "map", "null_type", "optional", "string",
    "timestamp", "type", "uint",
})  # fmt: skip
"""Names that every expression may use as values."""
MACROS = frozenset({
    "all", "exists", "exists_one", "existsOne", "filter", "map", "optMap", "optFlatMap", "bind", "sortBy",
})  # fmt: skip


def undeclared(text: str, used: frozenset[str], known: Collection[str]) -> Iterator[str]:
    """Yield the undeclared variables of an expression."""
    tokens = tokens_of(text)
    own = {
        variable.text
        for dot, macro, bracket, variable in zip(tokens, tokens[1:], tokens[2:], tokens[3:], strict=False)
        if dot.mark == "." and macro.text in MACROS and bracket.mark == "("
    }
    # Loops of two variables have been given one of their own.
    yield from sorted(name for name in used - own - TYPES - set(known) if not name.startswith("__"))

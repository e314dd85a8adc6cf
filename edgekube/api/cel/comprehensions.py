"""
Two-variable comprehensions (cel-go ext), which the CEL library does not have.

`l.all(i, v, p)` becomes `l.__pairs__().all(__0, p)`, in which `i` is `__0.k` and `v` is `__0.v`.
"""

from collections.abc import Callable, Mapping
from typing import Any

from edgekube.api.cel.lexer import Token, end_of

LOOPS = {
    "all": "all", "exists": "exists", "existsOne": "exists_one", "transformList": "map", "transformMap": "map",
    "transformMapEntry": "map",
}  # fmt: skip
"""What each is with one variable."""
PAIRS, MAP, MERGE = "__pairs__", "__map__", "__merge__"


def rewrite_comprehensions(tokens: list[Token]) -> None:
    """Rewrite every such loop, the outer ones first."""
    index = 1
    while index < len(tokens) - 6:
        if _is_loop(tokens, index):
            _rewrite(tokens, index)
        index += 1


def _is_loop(tokens: list[Token], index: int) -> bool:
    shape = [token.mark or token.kind for token in tokens[index + 1 : index + 6]]
    called = tokens[index - 1].mark == "." and tokens[index].text in LOOPS
    return called and shape == ["(", "name", ",", "name", ","]


def _rewrite(tokens: list[Token], index: int) -> None:
    macro, place, value = tokens[index].text, tokens[index + 2].text, tokens[index + 4].text
    own = f"__{index}"
    # What is left is a loop of one variable.
    del tokens[index + 3 : index + 5]
    tokens[index - 1].text, tokens[index].text, tokens[index + 2].text = f".{PAIRS}().", LOOPS[macro], own
    end = end_of(tokens, index + 4, ")")
    for number in range(index + 4, end):
        token = tokens[number]
        alone = tokens[number - 1].mark != "." and token.kind == "name"
        if alone and token.text in {place, value}:
            token.text = f"{own}.{'k' if token.text == place else 'v'}"
    if end == len(tokens) or macro not in {"transformMap", "transformMapEntry"}:
        return
    if macro == "transformMapEntry":
        tokens[end].text = f").{MERGE}()"
        return
    second = end_of(tokens, index + 4, ",)")
    begin = index + 4 if second == end else second + 1
    tokens[begin].space += f"[{own}.k, "
    tokens[end].text = f"]).{MAP}()"


def _pairs(value: Any) -> list[dict[str, Any]]:
    found = value.items() if isinstance(value, dict) else enumerate(value)
    return [{"k": place, "v": item} for place, item in found]


def _merge(maps: list[dict[Any, Any]]) -> dict[Any, Any]:
    merged: dict[Any, Any] = {}
    for one in maps:
        if merged.keys() & one.keys():
            raise ValueError("insert failed: key already exists")
        merged |= one
    return merged


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    PAIRS: _pairs, MAP: dict, MERGE: _merge,
}  # fmt: skip

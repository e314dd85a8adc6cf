"""
Estimated worst-case size of the values that a device selector builds.

Users of one namespace write selectors, and Budget counts turns only: nine calls of `replace` fill a server's memory.
"""

from collections.abc import Callable, Mapping, Sequence
from math import prod

from edgekube.api.cel.cost import MACROS
from edgekube.api.cel.lexer import tokens_of
from edgekube.api.cel.lists import MAX_RANGE
from edgekube.api.cel.parser import CelSyntaxError, Node, parse
from edgekube.api.cel.program import CelError, CostExceeded

SIZE_LIMIT, DEVICE_SIZE, ATTRIBUTE_SIZE, DOUBLE_SIZE = 1_000_000, 2_000, 64, 320
"""Characters, when written out."""
ATTRIBUTE_DEPTH = 3
"""Selections in `device.attributes[domain].name`."""
BINDING = frozenset({*MACROS, "optMap", "optFlatMap", "sortBy"})
GROWTH: Mapping[str, Callable[[Sequence[int]], int]] = {
    **dict.fromkeys(("join", "map", "sortBy", "transformList", "transformMap", "transformMapEntry"), prod),
    "replace": lambda sizes: prod(sizes[::2]),
    "format": lambda sizes: 200 * sum(sizes[:1]) + 8 * sum(sizes[1:]),
    **dict.fromkeys(
        ("escapeKey", "jsonpatch_escapeKey", "quote", "strings_quote"), lambda sizes: 2 * sum(sizes)
    ),
    "getEscapedPath": lambda sizes: 12 * sum(sizes),
    **dict.fromkeys(("range", "lists_range"), lambda _: 6 * MAX_RANGE),
}
"""Size of a result by those of receiver and arguments; their sum for all other functions."""


def check_selector_size(text: str) -> None:
    """Raise CelError unless all values of a selector stay small."""
    lengths = {token.at: len(token.text) - (token.kind == "text") for token in tokens_of(text)}
    try:
        _size(parse(text), {}, lengths=lengths)
    except (CelSyntaxError, RecursionError) as error:
        raise CelError("its cost cannot be estimated: simplify the expression") from error


def _size(node: Node, scope: Mapping[str, int], *, lengths: Mapping[int, int]) -> int:
    if node.kind == "constant":
        return DOUBLE_SIZE if node.name == "double" else lengths[node.at]
    if node.kind == "name":
        # Rewritten loops have variables of other names.
        return scope.get(node.name) or max((DEVICE_SIZE, *scope.values()))
    if (node.kind, node.name, len(node.parts)) == ("method", "bind", 4):
        _, name, value, body = node.parts
        return _size(body, {**scope, name.name: _size(value, scope, lengths=lengths)}, lengths=lengths)
    sizes = [_size(part, scope, lengths=lengths) for part in node.parts[:1]]
    rest, inner = node.parts[1:], dict(scope)
    if node.kind == "method" and node.name in BINDING:
        names = [part.name for part in rest[:-1] if part.kind == "name"]
        inner.update({name: max(sizes[0], scope.get(name, 0)) for name in names})
        rest = (*(part for part in rest[:-1] if part.kind != "name"), *rest[-1:])
    sizes += [_size(part, inner, lengths=lengths) for part in rest]
    size = max(1 + sum(sizes), GROWTH[node.name](sizes) if node.name in GROWTH else 0)
    if size > SIZE_LIMIT:
        raise CostExceeded(f"may build a value of more than {SIZE_LIMIT} characters: simplify the expression")
    return ATTRIBUTE_SIZE if "device" not in scope and _is_attribute(node) else size


def _is_attribute(node: Node) -> bool:
    for _ in range(ATTRIBUTE_DEPTH):
        if node.kind != "select" and node.name not in {"_[_]", "_[?_]"}:
            return False
        node = node.parts[0]
    return (node.kind, node.name) == ("name", "device")

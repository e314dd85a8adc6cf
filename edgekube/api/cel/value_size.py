"""Estimates the worst-case size of the values that a device selector's CEL expression builds.

Any user with access to a single namespace can write such a selector. The run-time cost limit (`Budget`)
counts loop iterations but not memory. Without this estimate, nine calls of `replace` could exhaust the
server's memory.
"""

from collections.abc import Callable, Mapping, Sequence
from math import prod

from edgekube.api.cel.lists import MAX_RANGE
from edgekube.api.cel.parser import INDEX_OPERATORS, CelSyntaxError, Node, parse
from edgekube.api.cel.program import CelError, CostExceeded

SIZE_LIMIT = 1_000_000
"""The maximum size of a value, in characters."""
DEVICE_SIZE = 2_000
"""The assumed size of the `device` variable, in characters."""
ATTRIBUTE_SIZE = 64
"""The assumed size of a device attribute, in characters."""
DOUBLE_SIZE = 320
"""The assumed size of a double when it is formatted, in characters."""
ATTRIBUTE_DEPTH = 3
"""The number of field selections and indexes in `device.attributes[domain].name`."""
GROWTH: Mapping[str, Callable[[Sequence[int]], int]] = {
    **dict.fromkeys(("join", "map", "sortBy", "transformList", "transformMap", "transformMapEntry"), prod),
    "replace": lambda sizes: prod(sizes[::2]),
    "format": lambda sizes: 200 * sum(sizes[:1]) + 8 * sum(sizes[1:]),
    **dict.fromkeys(("jsonpatch.escapeKey", "strings.quote"), lambda sizes: 2 * sum(sizes)),
    "getEscapedPath": lambda sizes: 12 * sum(sizes),
    "lists.range": lambda _: 6 * MAX_RANGE,
}
"""Functions that compute the size of a result from the sizes of the receiver and the arguments.

For all other CEL functions, the size of the result is the sum of those sizes.
"""


def check_selector_size(text: str) -> None:
    """Check that a DRA device selector's CEL expression cannot build an oversized value.

    The maximum size is `SIZE_LIMIT`.

    Raises:
        CelError: The expression could build a larger value, or has a syntax error.
    """
    try:
        tree = parse(text)
    except CelSyntaxError as error:
        raise CelError(f"compilation failed: {error}") from error
    _size(tree, {})


def _size(node: Node, scope: Mapping[str, int]) -> int:
    if node.kind == "constant":
        return (
            DOUBLE_SIZE if node.name == "double" else len(node.literal) - (node.name in {"string", "bytes"})
        )
    if node.kind == "name":
        return scope.get(node.name, DEVICE_SIZE)
    sizes = [_size(part, scope) for part in node.parts[:1]]
    # A macro's variable holds the first part or one of its items, so it cannot be larger than that part.
    inner = {**scope, **dict.fromkeys(node.variables, sizes[0])} if node.variables else scope
    sizes += [_size(part, inner) for part in node.parts[1:]]
    if (node.kind, node.name) == ("macro", "bind"):
        return sizes[-1]
    size = max(1 + sum(sizes), GROWTH[node.name](sizes) if node.name in GROWTH else 0)
    if size > SIZE_LIMIT:
        raise CostExceeded(
            f"the expression may build a value of more than {SIZE_LIMIT} characters. Simplify the expression"
        )
    return ATTRIBUTE_SIZE if "device" not in scope and _is_attribute(node) else size


def _is_attribute(node: Node) -> bool:
    for _ in range(ATTRIBUTE_DEPTH):
        if node.kind != "select" and node.name not in INDEX_OPERATORS:
            return False
        node = node.parts[0]
    return (node.kind, node.name) == ("name", "device")

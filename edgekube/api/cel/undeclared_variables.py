"""Finds the variables that a CEL expression uses but does not define itself."""

from edgekube.api.cel.parser import Node

TYPES = frozenset(
    {
        "bool",
        "bytes",
        "double",
        "duration",
        "google",
        "int",
        "list",
        "map",
        "null_type",
        "optional_type",
        "string",
        "timestamp",
        "type",
        "uint",
    }
)
"""The type names that every expression may use as values."""


def free_variables(node: Node) -> set[str]:
    """Return the variables that a CEL expression uses but does not bind in a macro.

    Type names such as `int` are left out.
    """
    if node.kind == "name":
        return set() if node.name in TYPES else {node.name}
    names: set[str] = set()
    for position, part in enumerate(node.parts):
        names |= free_variables(part).difference(node.variables if position else ())
    return names

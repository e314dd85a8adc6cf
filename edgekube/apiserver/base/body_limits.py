"""Limits the size of a request body after decoding.

A limit in bytes is not enough. A body of 3 MB can hold a million objects, and each of them can produce its
own errors.
"""

from typing import Any

from edgekube.api.errors import RequestEntityTooLarge
from edgekube.lib.formats.decoding import has_more_values

MAX_VALUES = 150_000
MAX_PATH_CHARACTERS = 32 << 20
"""The limit on the total length of all field paths. Errors, warnings and managed fields spell them out."""
SMALL_BYTES = 8 << 10
"""A JSON or protobuf body up to this size cannot exceed either limit."""
TOO_MANY_VALUES_MESSAGE = f"the request body has more than {MAX_VALUES} values. Send a smaller object"


def check_json(body: bytes) -> None:
    """Raise RequestEntityTooLarge if a JSON body has too many values, without decoding it."""
    if has_more_values(body, MAX_VALUES):
        raise RequestEntityTooLarge(TOO_MANY_VALUES_MESSAGE)


def check_tree(tree: Any) -> None:
    """Raise RequestEntityTooLarge if a decoded request body is too complex.

    Both the number of values and the total length of all field paths are limited.
    """
    values = characters = 0
    pending = [(tree, 0)]
    while pending:
        node, path = pending.pop()
        if not isinstance(node, (dict, list)):
            continue
        values += len(node)
        characters += path * len(node)
        if values > MAX_VALUES:
            raise RequestEntityTooLarge(TOO_MANY_VALUES_MESSAGE)
        if characters > MAX_PATH_CHARACTERS:
            raise RequestEntityTooLarge(
                "the total length of the field paths in the request body is too large. Use shorter "
                "keys or less nesting"
            )
        if isinstance(node, dict):
            pending += [(value, path + len(key) + 1) for key, value in node.items() if type(value) is not str]
        else:
            pending += [(value, path + 1) for value in node]

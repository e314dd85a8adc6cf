"""What a request's body may come to once it is decoded: three megabytes can be a million objects, each with its errors."""

from typing import Any

from edgekube.api.errors import RequestEntityTooLarge
from edgekube.lib.formats.decoding import has_more_values

MAX_VALUES = 150_000
MAX_PATH_CHARACTERS = 32 << 20
"""Of the paths to all values together: errors, warnings and managed fields write them out."""
SMALL_BYTES = 8 << 10
"""JSON and protobuf of this size reach neither limit."""
TOO_MANY = f"the body has more than {MAX_VALUES} values"


def check_json(body: bytes) -> None:
    """Raise RequestEntityTooLarge before too many values are decoded."""
    if has_more_values(body, MAX_VALUES):
        raise RequestEntityTooLarge(TOO_MANY)


def check_tree(tree: Any) -> None:
    """Raise RequestEntityTooLarge for too many values, or too long paths to them."""
    values = characters = 0
    pending = [(tree, 0)]
    while pending:
        node, path = pending.pop()
        if not isinstance(node, (dict, list)):
            continue
        values += len(node)
        characters += path * len(node)
        if values > MAX_VALUES:
            raise RequestEntityTooLarge(TOO_MANY)
        if characters > MAX_PATH_CHARACTERS:
            raise RequestEntityTooLarge("the body has too many values below long keys")
        if isinstance(node, dict):
            pending += [(value, path + len(key) + 1) for key, value in node.items() if type(value) is not str]
        else:
            pending += [(value, path + 1) for value in node]

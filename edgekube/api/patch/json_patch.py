"""Applies JSON patches (RFC 6902) to JSON trees.

The behavior follows kube-apiserver, which uses evanphx/json-patch v4:

- A malformed patch is a 400 error, and a patch that cannot be applied is a 422 error.
- A missing `value` means null, because Go clients send null that way.
- `replace` also sets a member that does not exist.
- A negative index counts from the end of the list.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from edgekube.api.errors import BadRequest, Cause, Invalid, RequestEntityTooLarge
from edgekube.api.patch.tree import clone, json_equal, limit_depth
from edgekube.lib.formats.decoding import is_nested_deeper
from edgekube.lib.formats.depth import MAX_DEPTH, TOO_DEEP_MESSAGE

MAX_OPERATIONS = 10_000
"""The same limit as in kube-apiserver. It prevents one request from keeping the server busy."""
MAX_COPIED_BYTES = 3 * 1024 * 1024
"""The total number of bytes that the copy operations of a patch may add.

This is AccumulatedCopySizeLimit in evanphx/json-patch.
"""
CONTAINER_BYTES = 32
"""The extra size of each copied list or object, which needs much more memory than its JSON text."""
_INDEX = re.compile(r"[-+]?[0-9]{1,9}")
COPIED = "copied"
"""The key under which the internal root object counts the copied bytes."""


class _DoesNotApply(Exception):
    """A JSON patch operation cannot be applied. The message gives the reason."""


@limit_depth
def json_patch(tree: Any, operations: Any) -> Any:
    """Apply a JSON patch and return a new tree that shares no data with the arguments.

    Raises:
        BadRequest: `operations` is not a list of objects, or the result is nested too deeply.
        RequestEntityTooLarge: The patch has too many operations or copies too much data.
        Invalid: An operation cannot be applied.
    """
    if not isinstance(operations, list) or not all(isinstance(operation, dict) for operation in operations):
        raise BadRequest("error decoding patch: a JSON patch must be an array of operations")
    if len(operations) > MAX_OPERATIONS:
        raise RequestEntityTooLarge(
            f"The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {len(operations)}"
        )
    root = {"": clone(tree), COPIED: 0}
    for operation in operations:
        try:
            _apply(root, operation)
            root.setdefault("", None)
        except _DoesNotApply as error:
            raise Invalid(
                "the server rejected our request due to an error in our request",
                causes=[Cause("UnexpectedServerResponse", str(error))],
            ) from error
    _encode_within_depth_limit(root[""])
    return root[""]


def _encode_within_depth_limit(tree: Any) -> bytes:
    """Encode a tree as JSON, and raise BadRequest if it is nested too deeply.

    Each operation can add levels, so the limit on the depth of the request body is not enough.
    """
    encoded = msgspec.json.encode(tree)
    if is_nested_deeper(encoded, MAX_DEPTH):
        raise BadRequest(TOO_DEEP_MESSAGE)
    return encoded


def _apply(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    name = operation.get("op")
    handler = OPERATION_HANDLERS.get(name) if isinstance(name, str) else None
    if handler is None:
        raise _DoesNotApply(f"Unexpected kind: {name}")
    handler(root, operation)


def _add(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    _insert(root, _pointer(operation, "path"), clone(operation.get("value")), "add")


def _remove(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    _take(root, _pointer(operation, "path"), "remove")


def _replace(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    path = _pointer(operation, "path")
    parent, last = _parent(root, path, "replace")
    value = clone(operation.get("value"))
    if isinstance(parent, list):
        parent[_index(parent, last, path, len(parent) - 1)] = value
    else:
        parent[last] = value


def _move(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    source = _pointer(operation, "from")
    target = _pointer(operation, "path")
    if target != source and target[: len(source)] == source:
        raise _DoesNotApply(
            f"move operation does not apply: {_format_pointer(source)} cannot move into itself"
        )
    _insert(root, target, _take(root, source, "move"), "move")


def _copy(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    found = _get(root, _pointer(operation, "from"), "copy")
    encoded = _encode_within_depth_limit(found)
    root[COPIED] += len(encoded) + CONTAINER_BYTES * (encoded.count(b"[") + encoded.count(b"{"))
    if root[COPIED] > MAX_COPIED_BYTES:
        raise RequestEntityTooLarge(
            f"the copy operations of a JSON patch may add at most {MAX_COPIED_BYTES} bytes"
        )
    value = clone(found)
    _insert(root, _pointer(operation, "path"), value, "copy")


def _test(root: dict[str, Any], operation: Mapping[str, Any]) -> None:
    path = _pointer(operation, "path")
    expected = operation.get("value")
    try:
        found = _get(root, path, "test")
    except _DoesNotApply:
        # A missing member equals null. Kubernetes clients rely on this.
        found = None
    if not json_equal(found, expected):
        raise _DoesNotApply(f"testing value {_format_pointer(path)} failed: test failed")


OPERATION_HANDLERS: Mapping[str, Callable[[dict[str, Any], Mapping[str, Any]], None]] = {
    "add": _add,
    "remove": _remove,
    "replace": _replace,
    "move": _move,
    "copy": _copy,
    "test": _test,
}


def _pointer(operation: Mapping[str, Any], member: str) -> tuple[str, ...]:
    """Split the JSON pointer (RFC 6901) in `operation[member]` into tokens.

    The first token is always "" and stands for the whole document.
    """
    text = operation.get(member)
    if not isinstance(text, str) or (text and not text.startswith("/")):
        raise _DoesNotApply(
            f"{operation['op']} operation does not apply: {member} {text!r} is not a JSON pointer"
        )
    return tuple(token.replace("~1", "/").replace("~0", "~") for token in text.split("/"))


def _format_pointer(path: tuple[str, ...]) -> str:
    return "/".join(token.replace("~", "~0").replace("/", "~1") for token in path)


def _missing(operation: str, path: tuple[str, ...]) -> _DoesNotApply:
    return _DoesNotApply(
        f"{operation} operation does not apply: doc is missing path: {_format_pointer(path)}: missing value"
    )


def _get(root: dict[str, Any], path: tuple[str, ...], operation: str) -> Any:
    return _walk(root, path, path, operation)


def _parent(
    root: dict[str, Any], path: tuple[str, ...], operation: str
) -> tuple[dict[str, Any] | list[Any], str]:
    parent = _walk(root, path[:-1], path, operation)
    if not isinstance(parent, dict | list):
        raise _missing(operation, path)
    return parent, path[-1]


def _walk(root: dict[str, Any], tokens: tuple[str, ...], path: tuple[str, ...], operation: str) -> Any:
    """Return the value in `root` at the JSON Pointer whose segments are `tokens`.

    `tokens` is a prefix of `path`, the full pointer of the patch operation. Error messages show the full
    pointer.
    """
    node: Any = root
    for token in tokens:
        if isinstance(node, list):
            node = node[_index(node, token, path, len(node) - 1)]
        elif isinstance(node, dict) and token in node:
            node = node[token]
        else:
            raise _missing(operation, path)
    return node


def _index(items: list[Any], token: str, path: tuple[str, ...], last: int) -> int:
    """Convert a JSON Pointer segment to a list index between 0 and `last`.

    A negative index counts from the end, so -1 means `last`.
    """
    if not _INDEX.fullmatch(token) or not -last - 1 <= int(token) <= last:
        raise _DoesNotApply(
            f"Unable to access invalid index: {token} at {_format_pointer(path)} of {len(items)} items"
        )
    return int(token) % (last + 1)


def _insert(root: dict[str, Any], path: tuple[str, ...], value: Any, operation: str) -> None:
    parent, last = _parent(root, path, operation)
    if isinstance(parent, dict):
        parent[last] = value
    elif last == "-":
        parent.append(value)
    else:
        parent.insert(_index(parent, last, path, len(parent)), value)


def _take(root: dict[str, Any], path: tuple[str, ...], operation: str) -> Any:
    parent, last = _parent(root, path, operation)
    if isinstance(parent, list):
        return parent.pop(_index(parent, last, path, len(parent) - 1))
    if last not in parent:
        raise _missing(operation, path)
    return parent.pop(last)

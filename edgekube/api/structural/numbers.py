"""Normalizes the numbers in custom resources as Go does (k8s.io/apimachinery/pkg/util/json).

A number is an int64 if it fits, and a float64 otherwise.
"""

from typing import Any

from edgekube.api.errors import BadRequest

INT64_END = 2**63


def normalize_numbers(tree: dict[str, Any]) -> None:
    """Convert whole floats such as `2.0` to integers, and integers beyond int64 to floats.

    The tree is modified in place.

    Raises:
        BadRequest: A number is too large for a float64, so no Go client could read it.
    """
    nodes: list[Any] = [tree]
    for node in nodes:
        for key, value in node.items() if isinstance(node, dict) else enumerate(node):
            if isinstance(value, (dict, list)):
                nodes.append(value)
            elif type(value) is float and is_int64(value):
                node[key] = int(value)
            elif type(value) is int and not is_int64(value):
                node[key] = _float64(value)


def is_int64(number: float) -> bool:
    """Return whether a number is whole and within the range of int64."""
    return -INT64_END <= number < INT64_END and number == int(number)


def _float64(number: int) -> float:
    try:
        return float(number)
    except OverflowError as error:
        raise BadRequest(
            "json: cannot unmarshal number into Go value of type float64: it is too large"
        ) from error

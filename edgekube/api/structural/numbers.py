"""Numbers of custom resources as Go keeps them: int64 where that fits, else float64 (k8s.io/apimachinery/pkg/util/json)."""

from typing import Any

from edgekube.api.errors import BadRequest

INT64_END = 2**63


def normalise_numbers(tree: dict[str, Any]) -> None:
    """Make `2.0` an integer and what int64 cannot hold a float, in place; raises BadRequest for what no Go client could read."""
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
    """Whether a number is whole, and within the range of int64."""
    return -INT64_END <= number < INT64_END and number == int(number)


def _float64(number: int) -> float:
    try:
        return float(number)
    except OverflowError as error:
        raise BadRequest(
            "json: cannot unmarshal number into Go value of type float64: it is too large"
        ) from error

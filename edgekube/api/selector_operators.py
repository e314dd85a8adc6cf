"""The operators of label selectors and node selectors.

The operators are in a separate module so that the agent can import them without the selector parser.
"""

from collections.abc import Callable, Mapping, Sequence

from edgekube.lib.formats.integers import parse_signed

OF_KIND = {"In": "in", "NotIn": "notin", "Exists": "exists", "DoesNotExist": "!"}
_EXPRESSION_OPERATORS = {**OF_KIND, "Gt": ">", "Lt": "<"}


def _are_integers(value: str, values: Sequence[str]) -> bool:
    return bool(values) and None not in (parse_signed(value), parse_signed(values[0]))


def _greater(value: str, values: Sequence[str]) -> bool:
    return _are_integers(value, values) and int(value) > int(values[0])


def _less(value: str, values: Sequence[str]) -> bool:
    return _are_integers(value, values) and int(value) < int(values[0])


PRESENT: Mapping[str, Callable[[str, Sequence[str]], bool]] = {
    "=": lambda value, values: value == values[0],
    "!=": lambda value, values: value != values[0],
    "in": lambda value, values: value in values,
    "notin": lambda value, values: value not in values,
    "exists": lambda _value, _values: True,
    "!": lambda _value, _values: False,
    ">": _greater,
    "<": _less,
}
"""The function that evaluates each operator for a label that exists."""
ABSENT = frozenset({"!=", "notin", "!"})
"""The operators that match if the label does not exist."""


def expression_matches(operator: str, values: Sequence[str], *, label: str | None) -> bool:
    """Return whether a label satisfies one entry of `matchExpressions`.

    Args:
        operator: In, NotIn, Exists or DoesNotExist. Node selectors may also use Gt and Lt.
        values: The values of the expression.
        label: The value of the label that the expression names, or None if the object does not have it.
    """
    symbol = _EXPRESSION_OPERATORS[operator]
    return symbol in ABSENT if label is None else PRESENT[symbol](label, values)

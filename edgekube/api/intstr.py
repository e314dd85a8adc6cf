"""Resolves IntOrString values, which are either numbers or percentages."""

from edgekube.lib.formats.integers import MAX_INT32, parse_unsigned


def parse_percent(text: str) -> int | None:
    """Return the number in a percentage such as "25%", or None if the text is malformed or too large."""
    return parse_unsigned(text[:-1], MAX_INT32) if text.endswith("%") else None


def scaled(value: int | str, total: int, *, round_up: bool) -> int:
    """Convert a number or a percentage to a count.

    Args:
        value: A number, or a percentage such as "25%". A negative or invalid value counts as 0.
        total: The count that corresponds to 100%.
        round_up: Whether to round a percentage up instead of down.
    """
    if isinstance(value, int):
        return max(value, 0)
    if not value.endswith("%"):
        return parse_unsigned(value, MAX_INT32) or 0
    share = (parse_percent(value) or 0) * total
    return min(-(-share // 100) if round_up else share // 100, MAX_INT32)

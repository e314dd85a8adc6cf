"""Resolves IntOrString values, which are either numbers or percentages."""


def scaled(value: int | str, total: int, *, round_up: bool) -> int:
    """Convert a number or a percentage to a count.

    Args:
        value: A number, or a percentage such as "25%". A negative number counts as 0.
        total: The count that corresponds to 100%.
        round_up: Whether to round a percentage up instead of down.
    """
    if isinstance(value, int):
        return max(value, 0)
    if not value.endswith("%"):
        return max(int(value), 0)
    share = int(value[:-1]) * total
    return -(-share // 100) if round_up else share // 100

"""Parses integers from untrusted text."""

MAX_INT32 = 2**31 - 1
MAX_INT64 = 2**63 - 1
MAX_PORT = 65535


def parse_unsigned(text: str, maximum: int = MAX_INT64) -> int | None:
    """Return the value of a string of ASCII digits, or None if it is anything else or exceeds `maximum`.

    Checking `str.isdigit` is not enough, because `int` rejects some digits, such as ², and very long numbers.
    """
    is_number = text.isascii() and text.isdigit() and len(text) <= 20
    return int(text) if is_number and int(text) <= maximum else None


def parse_signed(text: str) -> int | None:
    """Return the value of a 64-bit integer with an optional sign, or None if the text is anything else."""
    if not text.startswith("-"):
        return parse_unsigned(text.removeprefix("+"))
    value = parse_unsigned(text[1:], MAX_INT64 + 1)
    return None if value is None else -value

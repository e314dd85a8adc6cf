"""Searches for regular expressions in bounded time, for CEL's `find` and `findAll`.

The CEL library reports only whether a pattern matches, not the matched text, so this module uses RE2. On
boards for which RE2 is not built, it uses Python's `re` module and rejects searches that could take too long.
"""

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from importlib import import_module
from typing import Any

Find = Callable[[str], Iterator[str]]
"""A function that yields the matches of a pattern in a string, from left to right."""

MAX_PATTERN_BYTES = 1 << 20
"""The maximum memory for one compiled pattern, in bytes."""
STEPS_LIMIT = 4_000_000
"""The maximum number of backtracking steps for Python's `re` module.

This many steps take a few tenths of a second on a small board.
"""
UNBOUNDED = 1 << 62


def find_matches(text: str, pattern: str) -> Iterator[str]:
    """Return a lazy iterator over the matches of a pattern in a string.

    Raises:
        ValueError: The pattern is invalid, or the search could take too long.
    """
    return _compiled(pattern)(text)


@lru_cache(maxsize=128)
def _compiled(pattern: str) -> Find:
    try:
        engine: Any = import_module("re2")
    except ImportError:
        return bounded_search(pattern)
    options = engine.Options()
    options.log_errors = False
    options.max_mem = MAX_PATTERN_BYTES
    try:
        compiled = engine.compile(pattern, options)
    except engine.error as error:
        raise ValueError(f"error parsing regexp: {_error_message(error)}") from error

    def find(text: str) -> Iterator[str]:
        return (match[0] for match in compiled.finditer(text))

    return find


def _error_message(error: Exception) -> str:
    message = error.args[0] if error.args else ""
    return message.decode(errors="replace") if isinstance(message, bytes) else str(message)


def bounded_search(pattern: str) -> Find:
    """Return a function that finds the matches of a regular expression with Python's `re`.

    The returned function raises ValueError for a string on which the search could take too long.

    Raises:
        ValueError: The pattern is invalid, or RE2 does not support its syntax.
    """
    try:
        compiled = re.compile(pattern, re.ASCII)
        parsed: Any = import_module("re._parser").parse(pattern, re.ASCII)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"error parsing regexp: {error}") from error
    count_steps(parsed, 1)

    def find(text: str) -> Iterator[str]:
        if (len(text) + 1) ** 2 * count_steps(parsed, len(text)) > STEPS_LIMIT:
            raise ValueError("the regular expression may take too long to match a string of this length")
        return (match[0] for match in compiled.finditer(text))

    return find


def count_steps(parsed: Any, length: int) -> int:
    """Return the worst-case number of backtracking steps for a match at one position.

    Args:
        parsed: The pattern, as parsed by `re._parser`.
        length: The length of the string to search.

    Raises:
        ValueError: The pattern uses syntax that RE2 does not support.
    """
    steps = 1
    for operator, argument in parsed:
        steps = min(steps * _operator_steps(str(operator), argument, length), UNBOUNDED)
    return steps


_SINGLE = frozenset({"LITERAL", "NOT_LITERAL", "ANY", "IN", "AT"})


def _operator_steps(operator: str, argument: Any, length: int) -> int:
    if operator in _SINGLE:
        return 1
    if operator == "SUBPATTERN":
        return count_steps(argument[3], length)
    if operator == "BRANCH":
        return sum(count_steps(branch, length) for branch in argument[1])
    if operator in {"MAX_REPEAT", "MIN_REPEAT"}:
        minimum, maximum, inner = argument
        maximum = min(int(maximum), max(length, int(minimum)))
        inner_steps = count_steps(inner, length)
        if inner_steps > 1 and maximum >= 62:
            return UNBOUNDED
        return int(min((maximum - minimum + 1) * inner_steps**maximum, UNBOUNDED))
    raise ValueError("invalid or unsupported Perl syntax")

"""
RE2 searches for CEL's `find` and `findAll`, in bounded time whatever the pattern.

CEL's own engine tells whether a pattern matches, not what. RE2 does; on boards it is not built for,
Python's engine does, for patterns that cannot take it long.
"""

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from importlib import import_module
from typing import Any

Find = Callable[[str], Iterator[str]]
"""Yields the matches of a pattern in a text, leftmost first."""

PATTERN_BYTES = 1 << 20
"""Bytes that one compiled pattern may take."""
STEPS_LIMIT = 4_000_000
"""Ways that Python's engine may have to try: a few tenths of a second on a small board."""
UNBOUNDED = 1 << 62


def find_matches(text: str, pattern: str) -> Iterator[str]:
    """Yield the matches, lazily; raises ValueError for an invalid pattern, or one that takes too long."""
    return _compiled(pattern)(text)


@lru_cache(maxsize=128)
def _compiled(pattern: str) -> Find:
    try:
        engine: Any = import_module("re2")
    except ImportError:
        return bounded_search(pattern)
    options = engine.Options()
    options.log_errors = False
    options.max_mem = PATTERN_BYTES
    try:
        compiled = engine.compile(pattern, options)
    except engine.error as error:
        raise ValueError(f"error parsing regexp: {_told(error)}") from error

    def find(text: str) -> Iterator[str]:
        return (match[0] for match in compiled.finditer(text))

    return find


def _told(error: Exception) -> str:
    told = error.args[0] if error.args else ""
    return told.decode(errors="replace") if isinstance(told, bytes) else str(told)


def bounded_search(pattern: str) -> Find:
    """Return what finds a pattern with Python's engine; texts for which it may take long raise ValueError."""
    try:
        compiled = re.compile(pattern, re.ASCII)
        parsed: Any = import_module("re._parser").parse(pattern, re.ASCII)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"error parsing regexp: {error}") from error
    count_steps(parsed, 1)

    def find(text: str) -> Iterator[str]:
        if (len(text) + 1) ** 2 * count_steps(parsed, len(text)) > STEPS_LIMIT:
            raise ValueError("the pattern may take too long for a text of this length")
        return (match[0] for match in compiled.finditer(text))

    return find


def count_steps(parsed: Any, length: int) -> int:
    """Return the number of steps, at most, to match a part of a text; raises ValueError for syntax that RE2 does not have."""
    ways = 1
    for operator, argument in parsed:
        ways = min(ways * _ways(str(operator), argument, length), UNBOUNDED)
    return ways


_SINGLE = frozenset({"LITERAL", "NOT_LITERAL", "ANY", "IN", "AT"})


def _ways(operator: str, argument: Any, length: int) -> int:
    if operator in _SINGLE:
        return 1
    if operator == "SUBPATTERN":
        return count_steps(argument[3], length)
    if operator == "BRANCH":
        return sum(count_steps(one, length) for one in argument[1])
    if operator in {"MAX_REPEAT", "MIN_REPEAT"}:
        least, most, inner = argument
        most = min(int(most), max(length, int(least)))
        once = count_steps(inner, length)
        if once > 1 and most >= 62:
            return UNBOUNDED
        return int(min((most - least + 1) * once**most, UNBOUNDED))
    raise ValueError("invalid or unsupported Perl syntax")

"""Matches RE2 regular expressions in bounded time, for CEL's `matches` function.

Two engines are available. The CEL library's running time is proportional to the string length times the
pattern size. The library also compiles the pattern on every call, which takes 0.1 ms.

Python's `re` module is a hundred times faster for short strings, but it can backtrack for a very long time.
This module therefore uses `re` only for simple patterns that are fast even in the worst case.
"""

import re
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

from edgekube.api.cel.engine import engine
from edgekube.api.cel.regex_find import count_steps

WORK_LIMIT = 40_000_000
"""The limit for the string length times the pattern size.

This much work takes one or two seconds, which is close to Kubernetes' cost limit for one call.
"""
PYTHON_STEPS_LIMIT = 1_000_000
"""The maximum number of backtracking steps for Python's `re` module, a few milliseconds of work."""
SHORT_TEXT_LENGTH = 64
PATTERN_LIMIT = 16 * 1024
"""The maximum number of characters in a pattern.

Patterns are cached, and an expression can build a pattern of any length.
"""
COST_EXCEEDED = "operation cancelled: actual cost limit exceeded"


def matches(text: str, pattern: str) -> bool:
    """Return whether the pattern matches any part of the string.

    Raises:
        ValueError: The pattern is invalid, or matching could take too long.
    """
    if len(text) <= SHORT_TEXT_LENGTH and (compiled := _compile_with_python(pattern)) is not None:
        return compiled.search(text) is not None
    if matching_work(text, pattern) > WORK_LIMIT:
        raise ValueError(COST_EXCEEDED)
    context = engine().Context(variables={"text": text, "pattern": _ascii(pattern)})
    try:
        return bool(_program().execute(context))
    except RuntimeError as error:
        reason = _ERROR_REASON.search(str(error))
        raise ValueError(f"error parsing regexp: {reason[1] if reason else error}") from error


def matching_work(text: str, pattern: str) -> int:
    """Estimate the worst-case cost of a match as the string length times the pattern size.

    Raises:
        ValueError: The pattern is longer than `PATTERN_LIMIT`.
    """
    if len(pattern) > PATTERN_LIMIT:
        raise ValueError(f"error parsing regexp: longer than {PATTERN_LIMIT} characters")
    return len(text) * pattern_size(pattern)


_ERROR_REASON = re.compile(r"^error: (.*?)(?:\. Check function arguments.*)?$", re.MULTILINE)
"""Extracts the reason from the library's error message, without the diagram around it."""


@cache
def _program() -> Any:
    return engine().compile("text.matches(pattern)")


_PARTS = re.compile(r"\\.|\[\^?\]?(?:\\.|\[:\w+:\]|[^\]\\])*\]|\{(\d+)(,?)(\d*)\}|.", re.DOTALL)


@lru_cache(maxsize=512)
def pattern_size(pattern: str) -> int:
    """Return a regular expression's size after expanding counted repetitions such as `a{5}`."""
    groups = [0]
    last = 0
    for part in _PARTS.finditer(pattern):
        text = part[0]
        if text == "(":
            groups.append(0)
            last = 0
        elif text == ")" and len(groups) > 1:
            last = groups.pop() + 1
            groups[-1] += last
        elif part[1]:
            times = max(int(part[1]), int(part[3] or 0), 1)
            groups[-1] += last * (times - 1)
            last *= times
        else:
            last = 1
            groups[-1] += 1
    return sum(groups)


_ESCAPE = r"\\[dwDW.\-/+*?^$|()\[\]{}\\]"
_IN_CLASS = r"[^\[\]\\&~|-]"
_SIMPLE_PATTERN = re.compile(
    rf"""(?: (?: [^\\^$.|?*+()\[\]{{}}] | {_ESCAPE} | [.)|^$] | \((?!\?) | \(\?:
            | \[\^?-?(?: {_IN_CLASS}-{_IN_CLASS} | {_IN_CLASS} | {_ESCAPE} )++-?\] )
        (?: (?: [?*+] | \{{\d{{1,3}}(?:,\d{{0,3}})?\}} ) \?? (?![?*+{{]) )?
    )*+""",
    re.VERBOSE,
)
"""Matches the patterns that have the same meaning in RE2 and in Python, except for `$`."""
_END = re.compile(r"(\\.|\[\^?(?:\\.|[^\]\\])*\])|\$", re.DOTALL)


@lru_cache(maxsize=512)
def _compile_with_python(pattern: str) -> re.Pattern[str] | None:
    """Compile a pattern with Python's `re` module if that is safe, and return None otherwise.

    It is safe if Python gives the same results as RE2 and is fast for strings of up to `SHORT_TEXT_LENGTH`
    characters.
    """
    if not _SIMPLE_PATTERN.fullmatch(pattern):
        return None
    try:
        translated = _END.sub(lambda part: part[1] or r"\Z", pattern)
        parsed: Any = import_module("re._parser").parse(translated, re.ASCII)
        if SHORT_TEXT_LENGTH * count_steps(parsed, SHORT_TEXT_LENGTH) > PYTHON_STEPS_LIMIT:
            return None
        return re.compile(translated, re.ASCII)
    except (re.error, OverflowError, RecursionError, ValueError):
        return None


_SHORTHAND_CLASSES = {"d": "0-9", "w": "0-9A-Za-z_", "s": "\\t\\n\\f\\r "}
"""The expansions of the shorthand character classes, which match only ASCII in RE2."""
_TOKEN = re.compile(r"\\(.)|(\[:\^?\w+:\])|(\[)|(\])", re.DOTALL)


@lru_cache(maxsize=512)
def _ascii(pattern: str) -> str:
    r"""Expand classes such as `\d` in a regular expression to match only ASCII, as in RE2."""
    inside = False

    def expand(match: re.Match[str]) -> str:
        nonlocal inside
        short, _, opens, closes = match.groups()
        inside = (inside or bool(opens)) and not closes
        if short is None or short.lower() not in _SHORTHAND_CLASSES:
            return match[0]
        if short.islower():
            return _SHORTHAND_CLASSES[short] if inside else f"[{_SHORTHAND_CLASSES[short]}]"
        return f"[^{_SHORTHAND_CLASSES[short.lower()]}]"

    return _TOKEN.sub(expand, pattern)

"""
RE2 matching for CEL's `matches`, in bounded time.

CEL's engine takes time that grows with text times pattern, and compiles the pattern each time (0.1 ms).
Python's is a hundred times as fast for short texts, but may go back and forth for ages: it gets plain
patterns only, and only where the worst case is short as well.
"""

import re
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

from edgekube.api.cel.engine import engine
from edgekube.api.cel.regex_find import count_steps

WORK_LIMIT = 40_000_000
"""Characters of the text times size of the pattern: a second or two (Kubernetes' limit of one call's cost is about this)."""
PYTHON_STEPS_LIMIT = 1_000_000
"""Ways that Python's engine may have to try: a few milliseconds at the worst."""
SHORT_TEXT = 64
PATTERN_LIMIT = 16 * 1024
"""Characters; caches keep patterns, and an expression can build any."""
COST_EXCEEDED = "operation cancelled: actual cost limit exceeded"


def matches(text: str, pattern: str) -> bool:
    """Whether `pattern` matches a part of the text; raises ValueError for an invalid pattern, or one that takes too long."""
    if len(text) <= SHORT_TEXT and (quick := _quick(pattern)) is not None:
        return quick.search(text) is not None
    if matching_work(text, pattern) > WORK_LIMIT:
        raise ValueError(COST_EXCEEDED)
    context = engine().Context(variables={"text": text, "pattern": _ascii(pattern)})
    try:
        return bool(_program().execute(context))
    except RuntimeError as error:
        why = _WHY.search(str(error))
        raise ValueError(f"error parsing regexp: {why[1] if why else error}") from error


def matching_work(text: str, pattern: str) -> int:
    """Return how much there may be to do; raises ValueError for a pattern that is too long."""
    if len(pattern) > PATTERN_LIMIT:
        raise ValueError(f"error parsing regexp: longer than {PATTERN_LIMIT} characters")
    return len(text) * pattern_size(pattern)


_WHY = re.compile(r"^error: (.*?)(?:\. Check function arguments.*)?$", re.MULTILINE)
"""What the engine's message says, without the drawing around it."""


@cache
def _program() -> Any:
    return engine().compile("text.matches(pattern)")


_PARTS = re.compile(r"\\.|\[\^?\]?(?:\\.|\[:\w+:\]|[^\]\\])*\]|\{(\d+)(,?)(\d*)\}|.", re.DOTALL)


@lru_cache(maxsize=512)
def pattern_size(pattern: str) -> int:
    """Return how long a pattern is when what it repeats by number is written out."""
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
_PLAIN = re.compile(
    rf"""(?: (?: [^\\^$.|?*+()\[\]{{}}] | {_ESCAPE} | [.)|^$] | \((?!\?) | \(\?:
            | \[\^?-?(?: {_IN_CLASS}-{_IN_CLASS} | {_IN_CLASS} | {_ESCAPE} )++-?\] )
        (?: (?: [?*+] | \{{\d{{1,3}}(?:,\d{{0,3}})?\}} ) \?? (?![?*+{{]) )?
    )*+""",
    re.VERBOSE,
)
"""Patterns that mean the same to Python's engine, but for `$`."""
_END = re.compile(r"(\\.|\[\^?(?:\\.|[^\]\\])*\])|\$", re.DOTALL)


@lru_cache(maxsize=512)
def _quick(pattern: str) -> re.Pattern[str] | None:
    """Return a pattern for Python's engine, if that has the same answers and cannot take long for a SHORT text."""
    if not _PLAIN.fullmatch(pattern):
        return None
    try:
        written = _END.sub(lambda part: part[1] or r"\Z", pattern)
        parsed: Any = import_module("re._parser").parse(written, re.ASCII)
        if SHORT_TEXT * count_steps(parsed, SHORT_TEXT) > PYTHON_STEPS_LIMIT:
            return None
        return re.compile(written, re.ASCII)
    except (re.error, OverflowError, RecursionError, ValueError):
        return None


_SHORT = {"d": "0-9", "w": "0-9A-Za-z_", "s": "\\t\\n\\f\\r "}
"""RE2's short classes know ASCII only."""
_TOKEN = re.compile(r"\\(.)|(\[:\^?\w+:\])|(\[)|(\])", re.DOTALL)


@lru_cache(maxsize=512)
def _ascii(pattern: str) -> str:
    """Write out RE2's short classes."""
    inside = False

    def written(match: re.Match[str]) -> str:
        nonlocal inside
        short, _, opens, closes = match.groups()
        inside = (inside or bool(opens)) and not closes
        if short is None or short.lower() not in _SHORT:
            return match[0]
        if short.islower():
            return _SHORT[short] if inside else f"[{_SHORT[short]}]"
        return f"[^{_SHORT[short.lower()]}]"

    return _TOKEN.sub(written, pattern)

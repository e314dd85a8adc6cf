"""Expand $(VAR) references in environment values, commands, arguments and subPaths.

This follows third_party/forked/golang/expansion in Kubernetes.
"""

import re
from collections.abc import Mapping, Sequence

from edgekube.lib.errors import EdgekubeError

MAX_VALUE_BYTES = 128 << 10
"""The Linux limit for one argument or environment variable (MAX_ARG_STRLEN in execve(2))."""
MAX_TOTAL_BYTES = 6 << 20
"""The Linux limit for all arguments and environment variables together."""
_REFERENCE = re.compile(r"\$(\$|\(([^)]*)\))")


class TooLong(EdgekubeError):
    """The expanded text is larger than Linux allows when it starts a program."""


def missing(text: str, variables: Mapping[str, str]) -> str:
    """Return the first undefined variable that `text` refers to, or "" if there is none."""
    names = (match[2] for match in _REFERENCE.finditer(text, 0, _end(text)) if match[1] != "$")
    return next((name for name in names if name not in variables), "")


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace each $(NAME) with its value and each $$ with $. Undefined references are kept.

    Raises:
        TooLong: The result is too large for one argument or variable.
    """
    size = len(text)

    def value(match: re.Match[str]) -> str:
        nonlocal size
        found = "$" if match[1] == "$" else variables.get(match[2], match[0])
        size += len(found) - len(match[0])
        if size > MAX_VALUE_BYTES:
            raise TooLong(f"{text[:60]!r} expands to more than {MAX_VALUE_BYTES >> 10} KiB")
        return found

    end = _end(text)
    return _REFERENCE.sub(value, text[:end]) + text[end:].replace("$$", "$")


def _end(text: str) -> int:
    """Return the position after the last ")" in `text`. No $(VAR) reference can end later.

    Without this bound, the regular expression would scan the rest of the text for every unclosed "$(".
    """
    return text.rfind(")") + 1


def expand_all(arguments: Sequence[str], variables: Mapping[str, str]) -> tuple[str, ...]:
    """Expand the variable references in each argument of a command.

    Raises:
        TooLong: The result is too large to start a program with.
    """
    expanded = []
    size = 0
    for argument in arguments:
        expanded.append(expand(argument, variables))
        size += len(expanded[-1])
        if size > MAX_TOTAL_BYTES:
            raise TooLong(f"the container's arguments expand to more than {MAX_TOTAL_BYTES >> 20} MiB")
    return tuple(expanded)

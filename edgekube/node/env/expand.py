"""$(VAR) references in env values, commands, arguments and sub-paths (third_party/forked/golang/expansion)."""

import re
from collections.abc import Mapping, Sequence

from edgekube.lib.errors import EdgekubeError

LONGEST = 128 << 10
"""Bytes that Linux hands a program in one argument or variable (execve(2), MAX_ARG_STRLEN)."""
MOST = 6 << 20
"""Bytes that it hands it in all of them together, at most."""
_REFERENCE = re.compile(r"\$(\$|\(([^)]*)\))")


class TooLong(EdgekubeError):
    """References to references have grown beyond what a program can be started with."""


def missing(text: str, known: Mapping[str, str]) -> str:
    """Return the first name that `text` refers to and that is not known; "" none."""
    names = (match[2] for match in _REFERENCE.finditer(text, 0, _end(text)) if match[1] != "$")
    return next((name for name in names if name not in known), "")


def expand(text: str, known: Mapping[str, str]) -> str:
    """Replace $(NAME) by its value; unknown names stay as they are; $$ is one $. Raises TooLong."""
    size = len(text)

    def value(match: re.Match[str]) -> str:
        nonlocal size
        found = "$" if match[1] == "$" else known.get(match[2], match[0])
        size += len(found) - len(match[0])
        if size > LONGEST:
            raise TooLong(f"{text[:60]!r} expands to more than {LONGEST >> 10} KiB")
        return found

    end = _end(text)
    return _REFERENCE.sub(value, text[:end]) + text[end:].replace("$$", "$")


def _end(text: str) -> int:
    """Return where the last reference may end: beyond it the pattern would read all the rest from each "$("."""
    return text.rfind(")") + 1


def expand_all(words: Sequence[str], known: Mapping[str, str]) -> tuple[str, ...]:
    """Expand a command's words; raises TooLong."""
    found = []
    size = 0
    for word in words:
        found.append(expand(word, known))
        size += len(found[-1])
        if size > MOST:
            raise TooLong(f"the arguments expand to more than {MOST >> 20} MiB")
    return tuple(found)

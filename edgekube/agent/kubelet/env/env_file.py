"""Parse the env files that init containers write for other containers (KEP-3721).

Each entry has the form NAME='value', and the value may span several lines. NAME=value without quotes is also
accepted. Empty lines and lines that start with # are ignored.
"""

import re

from edgekube.lib.errors import EdgekubeError

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
MAX_ENV_FILE_BYTES = 64 << 10
"""The maximum size of an env file, as specified in the KEP."""


class InvalidEnvFile(EdgekubeError):
    """An env file has a syntax error."""


def parse(text: str) -> dict[str, str]:
    """Return the variables in an env file. If a name appears twice, the last value is used.

    Raises:
        InvalidEnvFile: The text has a syntax error.
    """
    variables: dict[str, str] = {}
    start = 0
    while start < len(text):
        end = _line_end(text, start)
        line = text[start:end].strip()
        if line and not line.startswith("#"):
            name, equals, value = line.partition("=")
            if not equals or _NAME.fullmatch(name) is None:
                raise InvalidEnvFile(f"invalid environment variable line {line!r}")
            if value.startswith("'"):
                begin = text.index("'", start) + 1
                close = text.find("'", begin)
                end = _line_end(text, close)
                if close < 0 or text[close + 1 : end].strip():
                    raise InvalidEnvFile(f"the value of {name} does not end with a quote")
                value = text[begin:close]
            variables[name] = value
        start = end + 1
    return variables


def _line_end(text: str, start: int) -> int:
    end = text.find("\n", start)
    return len(text) if end < 0 else end

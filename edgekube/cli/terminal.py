"""Escape untrusted text from pods, nodes and other users before it reaches a terminal.

Control characters could otherwise manipulate an administrator's terminal (CVE-2021-25743).
"""

import sys

_CONTROLS = {code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\n\t"}
_ESCAPES = _CONTROLS | {0x1B: "^[", 0x0D: "\\r"}
"""The replacement for each control character. ESC and CR are written as kubectl writes them."""


def escape_controls(text: str) -> str:
    """Replace control characters with visible escapes. Tabs and newlines are kept."""
    return text if text.isprintable() else text.translate(_ESCAPES)


def warn(text: str) -> None:
    """Print a warning, which may contain untrusted text, on standard error."""
    print(f"Warning: {escape_controls(text)}", file=sys.stderr)

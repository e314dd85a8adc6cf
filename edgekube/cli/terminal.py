"""Text of pods, boards and other users, made safe for an administrator's terminal (CVE-2021-25743)."""

_CONTROLS = {code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\n\t"}
_ESCAPES = _CONTROLS | {0x1B: "^[", 0x0D: "\\r"}
"""The last two as kubectl spells them."""


def escape_controls(text: str) -> str:
    """Return text with its control characters spelled out; tabs and line breaks stay."""
    return text if text.isprintable() else text.translate(_ESCAPES)

"""Split a CEL expression into tokens for the parser (CEL language definition, "Lexis")."""

import re
from typing import NamedTuple

_RAW_QUOTED = r"""(?:\"\"\".*?\"\"\"|'''.*?'''|"[^"\n\r]*"|'[^'\n\r]*')"""
_QUOTED = (
    r"""(?:\"\"\"(?:\\.|[^\\])*?\"\"\"|'''(?:\\.|[^\\])*?'''"""
    r"""|"(?:\\.|[^"\\\n\r])*"|'(?:\\.|[^'\\\n\r])*')"""
)
_TOKEN = re.compile(
    rf"""(?P<space>\s+|//[^\n]*)
    |(?P<string>[rR]{_RAW_QUOTED}|{_QUOTED})
    |(?P<bytes>[bB](?:[rR]{_RAW_QUOTED}|{_QUOTED}))
    |(?P<bool>(?:true|false)\b)
    |(?P<null>null\b)
    |(?P<name>[A-Za-z_]\w*)
    |(?P<double>\d*\.\d+(?:[eE][+-]?\d+)?|\d+[eE][+-]?\d+)
    |(?P<uint>(?:0x[0-9a-fA-F]+|\d+)[uU])
    |(?P<int>0x[0-9a-fA-F]+|\d+)
    |(?P<symbol>\|\||&&|[<>=!]=|.)""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
LITERAL_KINDS = frozenset({"string", "bytes", "bool", "null", "double", "uint", "int"})


class Token(NamedTuple):
    """One token of an expression.

    Attributes:
        kind: `name`, `symbol`, `end`, or the CEL type of a literal (see `LITERAL_KINDS`).
        text: The token as it was written, including any quotes.
        at: The offset of its first character in the expression.
    """

    kind: str
    text: str
    at: int


def tokenize(text: str) -> list[Token]:
    """Split a CEL expression into tokens, leaving out whitespace and comments.

    The last token has the kind `end`.
    """
    tokens = [
        Token(match.lastgroup or "symbol", match.group(), match.start())
        for match in _TOKEN.finditer(text)
        if match.lastgroup != "space"
    ]
    return [*tokens, Token("end", "<EOF>", len(text))]

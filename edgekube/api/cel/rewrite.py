"""
Rewriting of CEL expressions for the library: object literals become maps, loops count their turns.

`Object.spec{replicas: 1}` is `{"replicas": 1}` (KEP-3962: the types only say what is meant), and
`list.all(x, p)` is `list.all(x, __turn__() && (p))`, which lets whoever runs it end it. `matches` is a
function of ours, for the same reason.
"""

from collections.abc import Sequence

from edgekube.api.cel import optionals
from edgekube.api.cel.comprehensions import rewrite_comprehensions
from edgekube.api.cel.lexer import CLOSE, OPEN, Token, end_of, text_of, tokens_of
from edgekube.api.cel.namespaced_functions import NAMESPACES, qualified_name

TURN, MATCHES = "__turn__", "__matches__"
MAX_BINDS = 32
LOOPS = frozenset({"all", "exists", "exists_one", "existsOne", "filter", "map"})


def rewrite(text: str) -> str:
    """Return an equivalent expression; one with syntax errors unchanged."""
    tokens = tokens_of(text)
    _binds(tokens)
    _literals(tokens)
    _spaces(tokens)
    rewrite_comprehensions(tokens)
    _loops(tokens)
    if optionals.uses_optionals(text):
        optionals.rewrite_optionals(tokens)
    for index in range(len(tokens) - 1):
        if tokens[index].text == "matches" and tokens[index + 1].mark == "(":
            tokens[index].text = MATCHES
    return text_of(tokens)


def needs_rewrite(text: str) -> bool:
    """Whether an expression may have what the library cannot read: objects, patches, optional fields."""
    return "Object" in text or "JSONPatch" in text or optionals.uses_optionals(text)


def _binds(tokens: list[Token]) -> None:
    """Make `[value].map(name, body)[0]` of `cel.bind(name, value, body)` (cel-go ext)."""
    starts = [at for at, token in enumerate(tokens) if token.text == "cel"]
    for start in reversed(starts[:MAX_BINDS]):
        head = tokens[start : start + 6]
        if [token.text for token in (*head[1:4], *head[5:])] != [".", "bind", "(", ","]:
            continue
        comma, end = end_of(tokens, start + 6, ",)"), end_of(tokens, start + 6, ")")
        if comma < end < len(tokens):
            value, body = tokens[start + 6 : comma], tokens[comma:end]
            tokens[start : end + 1] = [
                *tokens_of("["),
                *value,
                *tokens_of("].map("),
                head[4],
                *body,
                *tokens_of(")[0]"),
            ]


def _literals(tokens: list[Token]) -> None:
    """Make map literals of objects and patches."""
    stack: list[bool] = []
    for index, token in enumerate(tokens):
        if token.kind == "mark" and token.text in OPEN:
            stack.append(token.text == "{" and _untyped(tokens, index))
        elif token.kind == "mark" and token.text in CLOSE and stack:
            stack.pop()
        elif token.kind == "name" and stack and stack[-1] and _is_field(tokens, index):
            token.text = f'"{_unescaped(token.text)}"'


def _untyped(tokens: list[Token], index: int) -> bool:
    """Take away the type before a brace; whether there was one."""
    start = index
    while start > 0 and (tokens[start - 1].kind == "name" or tokens[start - 1].text == "."):
        start -= 1
    path = [token.text for token in tokens[start:index]]
    if not path or path[0] not in {"Object", "JSONPatch"}:
        return False
    for token in tokens[start:index]:
        token.text = ""
    return True


def _is_field(tokens: Sequence[Token], index: int) -> bool:
    follows = index + 1 < len(tokens) and tokens[index + 1].text == ":"
    return follows and tokens[index - 1].text in {"{", ","}


_ESCAPES = {"__dot__": ".", "__dash__": "-", "__slash__": "/", "__underscores__": "__"}


def _unescaped(name: str) -> str:
    for escaped, plain in _ESCAPES.items():
        name = name.replace(escaped, plain)
    return name.removeprefix("__").removesuffix("__") if name.startswith("__") else name


def _spaces(tokens: list[Token]) -> None:
    """Make one name of a library's and its function's."""
    for index in range(len(tokens) - 3):
        space, dot, name, bracket = tokens[index : index + 4]
        alone = index == 0 or tokens[index - 1].mark != "."
        if alone and dot.mark == "." and bracket.mark == "(" and name.text in NAMESPACES.get(space.text, ()):
            space.text, dot.text, name.text = "", "", qualified_name(space.text, name.text)


def _loops(tokens: list[Token]) -> None:
    for index in range(1, len(tokens) - 3):
        name, bracket, variable, comma = tokens[index : index + 4]
        is_loop = tokens[index - 1].mark == "." and name.text in LOOPS and bracket.mark == "("
        if not is_loop or variable.kind != "name" or comma.mark != ",":
            continue
        second, end = end_of(tokens, index + 4, ",)"), end_of(tokens, index + 4, ")")
        if end == len(tokens):
            continue
        if name.text == "map" and second == end:
            comma.text += f"{TURN}(),"
        else:
            comma.text += f"{TURN}() && ("
            tokens[second].text = ")" + tokens[second].text

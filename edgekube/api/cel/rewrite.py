"""
Rewriting of CEL expressions for the library: object literals become maps, loops count their turns.

`Object.spec{replicas: 1}` is `{"replicas": 1}` (KEP-3962: the types only say what is meant), and
`list.all(x, p)` is `list.all(x, __turn__() ? (p) : false)`, which lets whoever runs it end it. `matches` is a
function of ours, for the same reason.
"""

import re
from collections.abc import Container, Iterator, Sequence

from edgekube.api.cel import optionals
from edgekube.api.cel.comprehensions import rewrite_comprehensions
from edgekube.api.cel.lexer import CLOSE, OPEN, Token, end_of, text_of, tokens_of
from edgekube.api.cel.lists import SORT_PAIRS
from edgekube.api.cel.namespaced_functions import NAMESPACES, qualified_name
from edgekube.api.cel.quantifiers import UNDECIDED, lenient_loop
from edgekube.api.cel.standard import IN_UTC, PRINTABLE, SIZE, TIME_PARTS

TURN, MATCHES = "__turn__", "__matches__"
MAX_BINDS = 32
LOOPS = frozenset({"all", "exists", "exists_one", "existsOne", "filter", "map"})
_SIZE_CALL = re.compile(r"(?<!\.)(?<!\.\?)(?:s\((n(?:\.n)*)\)|(n(?:\.n)*)\.s\(\))|s(?=\()")
"""`size(a.b)`, `a.b.size()` or any other call of it, with a letter for each token: `s` for size, `n` for other names."""


def rewrite(text: str, *, lenient: bool = False) -> str:
    """Return an equivalent expression; one with syntax errors unchanged. For `lenient` see `quantifiers`."""
    tokens = tokens_of(text)
    _sizes(tokens)
    _binds(tokens)
    _literals(tokens)
    if optionals.uses_optionals(text):
        optionals.rewrite_optional_items(tokens)
    _spaces(tokens)
    rewrite_comprehensions(tokens)
    _sorts(tokens)
    _loops(tokens, lenient=lenient)
    if optionals.uses_optionals(text):
        optionals.rewrite_optionals(tokens)
    _calls(tokens)
    return text_of(tokens)


def needs_rewrite(text: str) -> bool:
    """Whether an expression may have what the library cannot read: objects, patches, optional fields."""
    return "Object" in text or "JSONPatch" in text or optionals.uses_optionals(text)


def _sizes(tokens: list[Token]) -> None:
    """Have `size` count characters. A list or map with a name stays in the library: handing it over copies it."""
    shape = "".join("s" if t.text == "size" else "n" if t.kind == "name" else t.mark or " " for t in tokens)
    for call in reversed(list(_SIZE_CALL.finditer(shape))):
        if call.lastindex is None:
            tokens[call.start()].text = SIZE
        else:
            of = text_of(tokens[slice(*call.span(call.lastindex))])
            tokens[slice(*call.span())] = tokens_of(f'(type({of}) == type("") ? {SIZE}({of}) : size({of}))')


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
    return follows and tokens[index - 1 - (tokens[index - 1].mark == "?")].text in {"{", ","}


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


def _calls(tokens: list[Token]) -> None:
    """Put functions of ours in the place of the library's."""
    for index, name in enumerate(tokens[:-1]):
        if tokens[index + 1].mark != "(":
            continue
        if name.text == "matches":
            name.text = MATCHES
        elif name.text in TIME_PARTS and end_of(tokens, index + 2, ")") == index + 2:
            name.text = f"{IN_UTC}().{name.text}"
        elif name.text == "string" and (end := end_of(tokens, index + 2, ")")) < len(tokens):
            tokens[index + 1].text += f"{PRINTABLE}("
            tokens[end].text = ")" + tokens[end].text


def _macros(tokens: list[Token], names: Container[str]) -> Iterator[tuple[int, int, int]]:
    """Yield the positions of each call's name, first comma and end; its variable may stand in brackets."""
    for index in range(1, len(tokens) - 1):
        if tokens[index - 1].mark == "." and tokens[index].text in names and tokens[index + 1].mark == "(":
            comma, end = end_of(tokens, index + 2, ",)"), end_of(tokens, index + 2, ")")
            if comma < end < len(tokens):
                yield index, comma, end


def _sorts(tokens: list[Token]) -> None:
    """Make `map(x, [key, x])` of `sortBy(x, key)`, and have these pairs sorted."""
    for index, comma, end in _macros(tokens, {"sortBy"}):
        tokens[index].text = "map"
        tokens[comma + 1].space += "["
        tokens[end].text = f", {tokens[index + 2].text}]).{SORT_PAIRS}()"


def _loops(tokens: list[Token], *, lenient: bool) -> None:
    for index, comma, end in _macros(tokens, LOOPS):
        name, second = tokens[index].text, end_of(tokens, comma + 1, ",)")
        if name == "map" and second == end:
            tokens[comma].text += f"{TURN}(),"
            continue
        before, after, last = lenient_loop(name, index) if lenient and name in UNDECIDED else ("(", ")", "")
        # Not `&&`: a false predicate would drop the error that ends the loop.
        tokens[comma].text += f"{TURN}() ? {before}"
        tokens[second].text = f"{after} : false{tokens[second].text}"
        tokens[end].text += last

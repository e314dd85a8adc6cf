"""Evaluates the JSONPath expressions of printer columns, scale paths and selectable fields.

It supports fields (`.spec.replicas`, `['a.b']`), indexes (`[0]`, `[-1]`), `[*]`, slices and filters
(`[?(@.type=="Ready")]`). The leading `$`, the braces and the first dot are optional. See "JSONPath Support"
in the Kubernetes documentation.

python-jsonpath is not used, because it implements RFC 9535, which has neither braces nor escaped dots. It is
also 8 to 11 times slower (7 µs instead of 0.9 µs for `.spec.replicas`), and paths are evaluated for every row
of a table of custom resources.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from edgekube.lib.errors import EdgekubeError

Step = Callable[[Any], Iterator[Any]]
MAX_LENGTH = 512
_TOKEN = re.compile(
    r"""\.\.|\.?(?P<name>(?:[A-Za-z_]|\\.)(?:[\w/-]|\\.)*|\*)|\.(?P<dotted>[^.\[\]]+)
    |\[\s*(?P<index>-?\d+)\s*\]|\[\s*(?P<slice>-?\d*:-?\d*)\s*\]|\[\s*\*\s*\]
    |\[\s*(?P<quoted>'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")\s*\]
    |\[\s*\?\(\s*(?P<filter>.*?)\s*\)\s*\]""",
    re.VERBOSE,
)
_FILTER = re.compile(r"@(?P<path>\S*?)\s*(?:(?P<op>==|!=|<=|>=|<|>)\s*(?P<value>'[^']*'|\"[^\"]*\"|[^\s]+))?")
_COMPARE: Mapping[str, Callable[[Any, Any], bool]] = {
    "==": lambda a, b: a == b,
    "!=": lambda a, b: a != b,
    "<": lambda a, b: a < b,
    ">": lambda a, b: a > b,
    "<=": lambda a, b: a <= b,
    ">=": lambda a, b: a >= b,
}


class JsonPathError(EdgekubeError, ValueError):
    """A JSONPath expression cannot be parsed."""


@dataclass(frozen=True, slots=True)
class JsonPath:
    """A parsed JSONPath expression."""

    steps: tuple[Step, ...]

    def find(self, tree: Any) -> list[Any]:
        """Return all values in a JSON tree that the path selects."""
        found = [tree]
        for step in self.steps:
            found = [value for node in found for value in step(node)]
        return found


def fields(text: str) -> tuple[str, ...] | None:
    """Split a simple path such as `.spec.replicas` into its field names.

    Return None if the path contains anything other than field names.
    """
    simple = re.fullmatch(r"(\.[A-Za-z_][\w-]*|\['[^']+'\])+", text)
    if simple is None:
        return None
    return tuple(plain or quoted for plain, quoted in re.findall(r"\.([A-Za-z_][\w-]*)|\['([^']+)'\]", text))


@lru_cache(maxsize=256)
def parse(text: str) -> JsonPath:
    """Parse a JSONPath expression.

    Raises:
        JsonPathError: The expression is malformed.
    """
    # Each further `..` would multiply the number of results by the depth of the object.
    if len(text) > MAX_LENGTH or text.count("..") > 1:
        raise JsonPathError(
            f"a JSONPath may have at most {MAX_LENGTH} characters and one recursive descent (..)"
        )
    inner = text.strip()
    if inner.startswith("{") and inner.endswith("}"):
        inner = inner[1:-1].strip()
    inner = inner.removeprefix("$")
    steps: list[Step] = []
    at = 0
    while at < len(inner):
        match = _TOKEN.match(inner, at)
        if match is None or match.end() == at:
            if inner[at:] == ".":
                break
            raise JsonPathError(f"unrecognized character in JSONPath {text!r} at position {at}")
        steps.append(_step(match, text))
        at = match.end()
    return JsonPath(tuple(steps))


def _step(match: re.Match[str], text: str) -> Step:
    found = {name: value for name, value in match.groupdict().items() if value is not None}
    for kind, make in _STEPS.items():
        if kind in found:
            return make(found[kind], text)
    return _descendants if match[0] == ".." else _children


def _field(name: str) -> Step:
    def step(node: Any) -> Iterator[Any]:
        if isinstance(node, dict) and name in node:
            yield node[name]

    return step


def _index(number: int) -> Step:
    def step(node: Any) -> Iterator[Any]:
        if isinstance(node, list) and -len(node) <= number < len(node):
            yield node[number]

    return step


def _slice(part: slice) -> Step:
    def step(node: Any) -> Iterator[Any]:
        if isinstance(node, list):
            yield from node[part]

    return step


def _children(node: Any) -> Iterator[Any]:
    if isinstance(node, list):
        yield from node
    elif isinstance(node, dict):
        yield from node.values()


def _descendants(node: Any) -> Iterator[Any]:
    yield node
    for child in _children(node):
        yield from _descendants(child)


def _filter(condition: str, text: str) -> Step:
    match = _FILTER.fullmatch(condition)
    if match is None:
        raise JsonPathError(f"unrecognized filter in {text!r}: {condition}")
    path = parse(match["path"])
    compare = _COMPARE.get(match["op"] or "")
    expected = _literal(match["value"] or "")

    def step(node: Any) -> Iterator[Any]:
        for item in _children(node):
            for value in path.find(item):
                if compare is None or _holds(compare, value, expected):
                    yield item
                    break

    return step


def _holds(compare: Callable[[Any, Any], bool], value: Any, expected: Any) -> bool:
    try:
        return compare(value, expected)
    except TypeError:
        return False


def _slice_of(text: str) -> Step:
    low, _, high = text.partition(":")
    return _slice(slice(int(low) if low else None, int(high) if high else None))


def _unescape(text: str) -> str:
    return re.sub(r"\\(.)", r"\1", text)


_STEPS: Mapping[str, Callable[[str, str], Step]] = {
    "name": lambda found, _: _children if found == "*" else _field(_unescape(found)),
    "dotted": lambda found, _: _field(found),
    "quoted": lambda found, _: _field(_unescape(found[1:-1])),
    "index": lambda found, _: _index(int(found)),
    "slice": lambda found, _: _slice_of(found),
    "filter": _filter,
}


def _literal(text: str) -> Any:
    if text[:1] in {"'", '"'}:
        return text[1:-1]
    if text in {"true", "false"}:
        return text == "true"
    try:
        return int(text)
    except ValueError:
        try:
            return float(text)
        except ValueError:
            return text

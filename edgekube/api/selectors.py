"""Parses and evaluates label selectors and field selectors.

The grammar and the error messages follow apimachinery's labels.Parse and fields.ParseSelector, because
users see those messages. See "Labels and Selectors" and "Field Selectors" in the Kubernetes documentation.

Matchers are immutable and comparable. `str()` returns canonical text that parses to an equal matcher.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from edgekube.api import names
from edgekube.api.errors import BadRequest
from edgekube.api.selector_operators import ABSENT, OF_KIND, PRESENT
from edgekube.api.types import meta_v1
from edgekube.lib.distinct import flat_key
from edgekube.lib.formats.integers import parse_signed

MAX_REQUIREMENTS = 256
"""The maximum number of requirements in the selector of a query.

The selector is evaluated for every object of a list and for every event of a watch.
"""
MAX_COMMAS = 4096
"""The maximum number of commas in the label selector of a query, which limits its number of values."""


TOKEN = re.compile(r"\s*(==|!=|[=!(),<>]|[^\s=!(),<>]+|$)")
SYMBOLS = frozenset({"==", "!=", "=", "!", "(", ")", ",", "<", ">", ""})
OPERATORS = {"=": "=", "==": "=", "!=": "!=", "in": "in", "notin": "notin", ">": ">", "<": "<"}
EXPECTED_OPERATORS = "in, notin, =, ==, !=, gt, lt"


@dataclass(frozen=True, slots=True)
class Requirement:
    """One requirement of a label selector. Its `values` are sorted and have no duplicates."""

    key: str
    operator: str
    """`=`, `!=`, `in`, `notin`, `exists`, `!`, `>` or `<`."""
    values: tuple[str, ...] = ()

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels satisfy this requirement."""
        value = labels.get(self.key)
        if value is None:
            return self.operator in ABSENT
        return PRESENT[self.operator](value, self.values)

    def __str__(self) -> str:
        if self.operator == "exists":
            return self.key
        if self.operator == "!":
            return f"!{self.key}"
        if self.operator in {"in", "notin"}:
            # "()" would look like no value at all, so the empty value is written as "(,)".
            return f"{self.key} {self.operator} ({','.join(self.values) or ','})"
        return f"{self.key}{self.operator}{self.values[0]}"


@dataclass(frozen=True, slots=True)
class LabelMatcher:
    """A label selector, which matches if all of its requirements match.

    If `nothing` is True, it matches no object, like a nil selector in Go.
    """

    requirements: tuple[Requirement, ...] = ()
    nothing: bool = False

    @property
    def empty(self) -> bool:
        """Whether the selector matches every object."""
        return not self.requirements and not self.nothing

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels satisfy every requirement."""
        return not self.nothing and all(each.matches(labels) for each in self.requirements)

    def __str__(self) -> str:
        return ",".join(map(str, self.requirements))


@dataclass(frozen=True, slots=True)
class FieldTerm:
    """One term of a field selector, which requires the field `key` to equal `value`.

    If `negated` is True, the field must differ instead. A missing field counts as "".
    """

    key: str
    value: str
    negated: bool = False

    def __str__(self) -> str:
        escaped = self.value.replace("\\", "\\\\").replace(",", "\\,").replace("=", "\\=")
        return f"{self.key}{'!=' if self.negated else '='}{escaped}"


@dataclass(frozen=True, slots=True)
class FieldMatcher:
    """A field selector, which matches if all of its terms match."""

    terms: tuple[FieldTerm, ...] = ()

    def __hash__(self) -> int:
        # Watchers are grouped by their selectors, and a client can choose terms that have the same hash.
        return hash(flat_key(self.terms))

    @property
    def empty(self) -> bool:
        """Whether the selector matches every object."""
        return not self.terms

    @property
    def keys(self) -> frozenset[str]:
        """The names of the fields in the selector.

        The API server rejects a selector with a field that the requested kind does not support.
        """
        return frozenset(term.key for term in self.terms)

    def exact(self, key: str) -> str | None:
        """Return the value that this field selector requires the field `key` to equal.

        The result is None if the selector does not require one exact value for that field.
        """
        return next((term.value for term in self.terms if term.key == key and not term.negated), None)

    def matches(self, fields: Mapping[str, str]) -> bool:
        """Return whether an object's field values satisfy every term of this field selector."""
        return all((fields.get(term.key, "") == term.value) is not term.negated for term in self.terms)

    def __str__(self) -> str:
        return ",".join(map(str, self.terms))


EVERYTHING = LabelMatcher()
NOTHING = LabelMatcher(nothing=True)
ANY_FIELDS = FieldMatcher()


def parse_labels(text: str) -> LabelMatcher:
    """Parse a label selector. The empty string matches everything.

    Raises:
        BadRequest: The selector is malformed or too large.
    """
    if text.count(",") > MAX_COMMAS or len(found := _Parser(text).requirements()) > MAX_REQUIREMENTS:
        raise BadRequest(
            f"labelSelector: must have at most {MAX_REQUIREMENTS} requirements and {MAX_COMMAS} values"
        )
    return _conjunction(found)


def label_matcher(selector: meta_v1.LabelSelector | None) -> LabelMatcher:
    """Convert a LabelSelector object to a matcher.

    None matches nothing, and an empty selector matches everything.

    Raises:
        BadRequest: The selector is invalid.
    """
    if selector is None:
        return NOTHING
    requirements = [requirement(key, "=", (value,)) for key, value in selector.match_labels.items()]
    for expression in selector.match_expressions:
        operator = OF_KIND.get(expression.operator)
        if operator is None:
            raise BadRequest(f'"{expression.operator}" is not a valid label selector operator')
        requirements.append(requirement(expression.key, operator, tuple(expression.values)))
    return _conjunction(requirements)


def _conjunction(requirements: list[Requirement]) -> LabelMatcher:
    unique = dict.fromkeys(requirements)
    return LabelMatcher(tuple(sorted(unique, key=lambda r: (r.key, r.operator, r.values))))


def requirement(key: str, operator: str, values: tuple[str, ...]) -> Requirement:
    """Validate and build one requirement of a label selector.

    Args:
        key: The label key.
        operator: The operator in selector syntax, such as "=", "in" or "exists". See `Requirement.operator`.
        values: The label values. They must be empty for `exists` and `!`.

    Raises:
        BadRequest: The key or the values are invalid.
    """
    check_key(key)
    if operator in {"exists", "!"} and values:
        raise BadRequest("values: Invalid value: values set must be empty for exists and does not exist")
    if operator in {"in", "notin"} and not values:
        raise BadRequest("values: Invalid value: []: for 'in', 'notin' operators, values set can't be empty")
    if operator in {">", "<"} and parse_signed(values[0]) is None:
        raise BadRequest(
            f"values[0]: Invalid value: \"{values[0]}\": for 'Gt', 'Lt' operators, the value "
            "must be an integer"
        )
    for index, value in enumerate(values):
        if len(value) > names.LABEL_LENGTH:
            raise BadRequest(
                f'values[{index}][{key}]: Invalid value: "{value}": must be no more than 63 bytes'
            )
        if value and not names.QUALIFIED.fullmatch(value):
            raise BadRequest(f'values[{index}][{key}]: Invalid value: "{value}": {names.VALUE_ERROR}')
    return Requirement(key, operator, tuple(sorted(set(values))))


def check_key(key: str) -> None:
    """Validate a label key, which has the form `[prefix/]name`.

    Raises:
        BadRequest: The key is invalid.
    """
    prefix, slash, name = key.rpartition("/")
    if slash and not prefix:
        raise BadRequest(f'key: Invalid value: "{key}": prefix part must be non-empty')
    if slash and (len(prefix) > names.SUBDOMAIN_LENGTH or not names.SUBDOMAIN.fullmatch(prefix)):
        raise BadRequest(f'key: Invalid value: "{key}": prefix part {names.SUBDOMAIN_ERROR}')
    if not name:
        raise BadRequest(f'key: Invalid value: "{key}": name part must be non-empty')
    if len(name) > names.LABEL_LENGTH:
        raise BadRequest(f'key: Invalid value: "{key}": name part must be no more than 63 bytes')
    if not names.QUALIFIED.fullmatch(name):
        raise BadRequest(f'key: Invalid value: "{key}": name part {names.QUALIFIED_ERROR}')


class _Parser:
    """A recursive-descent parser for one label selector."""

    def __init__(self, text: str) -> None:
        self._tokens = _tokens(text)
        self._at = 0

    def requirements(self) -> list[Requirement]:
        found: list[Requirement] = []
        while (token := self._peek()) != "":
            if token in SYMBOLS and token != "!":  # noqa: S105 - a token of the grammar
                raise BadRequest(f"found '{token}', expected: !, identifier, or 'end of string'")
            found.append(self._requirement())
            token = self._take()
            if token == "":
                break
            if token != ",":  # noqa: S105
                raise BadRequest(f"found '{token}', expected: ',' or 'end of string'")
            following = self._peek()
            if following in SYMBOLS and following != "!":
                raise BadRequest(f"found '{following}', expected: identifier after ','")
        return found

    def _peek(self) -> str:
        return self._tokens[self._at]

    def _take(self) -> str:
        token = self._tokens[self._at]
        self._at = min(self._at + 1, len(self._tokens) - 1)
        return token

    def _requirement(self) -> Requirement:
        try:
            return self._checked()
        except BadRequest as error:
            raise BadRequest(f"unable to parse requirement: {error.message}") from error

    def _checked(self) -> Requirement:
        negated = self._peek() == "!"
        if negated:
            self._take()
        key = self._identifier()
        check_key(key)
        if self._peek() in {"", ","}:
            return requirement(key, "!" if negated else "exists", ())
        if negated:
            return requirement(key, "!", ())
        token = self._take()
        operator = OPERATORS.get(token)
        if operator is None:
            raise BadRequest(f"found '{token}', expected: {EXPECTED_OPERATORS}")
        values = self._set() if operator in {"in", "notin"} else (self._value(),)
        return requirement(key, operator, values)

    def _identifier(self) -> str:
        token = self._take()
        if token in SYMBOLS:
            raise BadRequest(f"found '{token}', expected: identifier")
        return token

    def _value(self) -> str:
        return "" if self._peek() in {"", ","} else self._identifier()

    def _set(self) -> tuple[str, ...]:
        if (token := self._take()) != "(":
            raise BadRequest(f"found '{token}' expected: '('")
        if self._peek() == ")":
            self._take()
            return ("",)
        values: list[str] = []
        while True:
            values.append("" if self._peek() in {",", ")"} else self._identifier())
            token = self._take()
            if token == ")":  # noqa: S105
                return tuple(values)
            if token != ",":  # noqa: S105
                raise BadRequest(f"found '{token}', expected: ',' or ')'")


def _tokens(text: str) -> list[str]:
    """Split a label selector into tokens. The last token is "", which marks the end."""
    return [match.group(1) for match in TOKEN.finditer(text.rstrip())] or [""]


def parse_fields(text: str) -> FieldMatcher:
    """Parse a field selector. In values, commas, equals signs and backslashes must be escaped.

    Raises:
        BadRequest: The selector is malformed or too large.
    """
    if text.count(",") >= MAX_REQUIREMENTS:
        raise BadRequest(f"fieldSelector: must have at most {MAX_REQUIREMENTS} requirements")
    terms = [_term(part, text) for part in _split(text) if part]
    return FieldMatcher(tuple(sorted(dict.fromkeys(terms), key=lambda t: (t.key, t.negated, t.value))))


def _split(text: str) -> Iterator[str]:
    """Split a field selector at the commas that are not escaped with a backslash."""
    start = 0
    escaped = False
    for index, char in enumerate(text):
        if escaped:
            escaped = False
        elif char == "\\":
            escaped = True
        elif char == ",":
            yield text[start:index]
            start = index + 1
    yield text[start:]


def _term(part: str, whole: str) -> FieldTerm:
    match = re.match(r"([^=!]*)(!=|==|=)(.*)", part, re.DOTALL)
    if match is None:
        raise BadRequest(f"invalid selector: '{whole}'; can't understand '{part}'")
    key, operator, value = match.groups()
    return FieldTerm(key, _unescape(value), operator == "!=")


def _unescape(value: str) -> str:
    plain: list[str] = []
    chars = iter(value)
    for char in chars:
        if char == "\\":
            escaped = next(chars, "")
            if escaped not in {"\\", ",", "="} or not escaped:
                raise BadRequest(f"invalid field selector: invalid escape sequence: \\{escaped}")
            plain.append(escaped)
        elif char == "=":
            raise BadRequest(f"invalid field selector: unescaped character in value: {char}")
        else:
            plain.append(char)
    return "".join(plain)

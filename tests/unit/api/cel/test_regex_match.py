"""Tests regular expression matching. No pattern from a client may keep the server busy."""

import builtins
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.cel import regex_find, regex_match
from edgekube.api.cel.engine import engine
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.cel.program import Budget, CelError, CostExceeded, compile_expression
from edgekube.api.cel.regex_match import matches, pattern_size

CATASTROPHIC_PATTERNS = [
    "(a+)+$",
    "(a|a)*b",
    "(a|aa)+$",
    "(.*a){30}$",
    "(a?){40}a{40}$",
    "a*a*a*a*a*a*a*b",
    "(x+x+)+y",
]
TEXT = "a" * 20_000 + "!"
ENGINES = [regex_find.find_matches, lambda text, pattern: regex_find.bounded_search(pattern)(text)]


@pytest.mark.parametrize("pattern", CATASTROPHIC_PATTERNS)
def test_regex_with_catastrophic_backtracking_finishes_quickly(pattern):
    """A backtracking engine would exceed the test's time limit by far on each of these patterns."""
    assert not matches(TEXT, pattern) or "{40}" in pattern
    assert FUNCTIONS["find"](TEXT, pattern) == "" or "{40}" in pattern
    assert len(FUNCTIONS["findAll"](TEXT, pattern)) <= 1


@pytest.mark.parametrize("pattern", CATASTROPHIC_PATTERNS)
def test_fallback_regex_engine_aborts_on_catastrophic_backtracking(pattern):
    with pytest.raises(ValueError, match="too long"):
        list(regex_find.bounded_search(pattern)(TEXT))


@pytest.mark.parametrize("expression", ["t.matches(p)", "t.find(p) == ''", "t.findAll(p).size() == 0"])
@pytest.mark.parametrize("pattern", CATASTROPHIC_PATTERNS[:4])
def test_catastrophic_backtracking_pattern_finishes_quickly_in_cel(expression, pattern):
    program = compile_expression(expression)
    assert program.holds({"t": TEXT, "p": pattern}) is ("matches" not in expression)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    ("text", "pattern", "found"),
    [
        ("abc 123", "[0-9]+", ["123"]),
        ("1 22 333", r"\d+", ["1", "22", "333"]),
        ("none", "[0-9]", []),
        ("aXbX", "(?i)x", ["X", "X"]),
        ("foobar", "foo|foobar", ["foo"]),
        ("äöü", ".", ["ä", "ö", "ü"]),
        ("٣", r"\d", []),
        ("a.b", r"\.", ["."]),
        ("abab", "(ab)+?", ["ab", "ab"]),
    ],
)
def test_re2_and_fallback_regex_engines_find_the_expected_matches(engine, text, pattern, found):
    assert list(engine(text, pattern)) == found


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("pattern", ["(", "a{2,1}", r"(a)\1", "(?=a)", "(?<!a)b", "[z-a]"])
def test_re2_and_fallback_regex_engines_reject_invalid_and_unsupported_patterns(engine, pattern):
    with pytest.raises(ValueError, match=r".+"):
        engine("x", pattern)


def test_invalid_regex_in_cel_raises_cel_error():
    with pytest.raises(CelError):
        compile_expression("'x'.find('(')").evaluate({})


@given(st.from_regex(r"(\(?[ab.]\)?[*+?]?\|?){1,6}", fullmatch=True), st.text("ab", max_size=12))
def test_re2_and_fallback_regex_engines_find_the_same_first_match(pattern, text):
    try:
        expected = next(regex_find.bounded_search(pattern)(text), None)
    except ValueError:
        return
    assert next(regex_find.find_matches(text, pattern), None) == expected


def test_regex_match_that_returns_only_a_boolean_does_not_import_re2(monkeypatch):
    real_import = builtins.__import__
    imported = []
    monkeypatch.delitem(sys.modules, "re2", raising=False)

    def note(name, *more, **others):
        imported.append(name)
        return real_import(name, *more, **others)

    monkeypatch.setattr(builtins, "__import__", note)
    assert matches("abc", "^a")
    assert compile_expression("'a'.matches('a')").holds({})
    assert "re2" not in sys.modules
    assert "re2" not in imported


def test_cel_find_functions_use_the_fallback_engine_when_re2_is_missing(monkeypatch, request):
    monkeypatch.setitem(sys.modules, "re2", None)
    regex_find._compiled.cache_clear()
    request.addfinalizer(regex_find._compiled.cache_clear)
    assert FUNCTIONS["findAll"]("a1b22", "[0-9]+") == ["1", "22"]
    with pytest.raises(ValueError, match="too long"):
        FUNCTIONS["find"](TEXT, "(a+)+$")


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("abc", 3),
        ("a{3}", 3),
        ("(ab){3}c", 10),
        ("((a{10}){10}){10}", 1110),
        (r"[a-z]{2,5}\d", 6),
        ("a{2,}", 2),
        ("[)(]{4}", 4),
        ("(", 0),
        ("a)b", 3),
    ],
)
def test_size_estimate_of_a_cel_regex_multiplies_by_repetition_counts(pattern, expected):
    assert pattern_size(pattern) == expected


EXPENSIVE_PATTERN = "(a?){900}b"
"""A pattern that takes any engine several seconds on input like TEXT."""


def test_regex_match_over_the_cost_limit_is_rejected():
    with pytest.raises(ValueError, match="cost limit"):
        matches("a" * 1_000_000, EXPENSIVE_PATTERN)
    assert matches("a" * 1_000_000, "a$")


@pytest.mark.parametrize("call", ["t.matches(p)", "t.find(p) == ''", "t.findAll(p) == []"])
def test_regex_matching_is_charged_to_the_cel_cost_budget(call):
    budget = Budget(10_000)
    cheap = compile_expression(call.replace("(p)", "('^a+$')"))
    cheap.evaluate({"t": "aaa"}, budget=budget)
    assert budget.iterations > 9990
    with pytest.raises(CostExceeded, match="cost limit"):
        compile_expression(call).evaluate({"t": "a" * 10_000, "p": EXPENSIVE_PATTERN}, budget=budget)
    with pytest.raises(CostExceeded, match="running out of cost budget"):
        cheap.evaluate({"t": "aaa"}, budget=budget)


PIECES = [
    "a",
    "b",
    ".",
    "^",
    "$",
    "[ab]",
    "[^a]",
    "[a-b-]",
    r"\d",
    r"\W",
    r"\.",
    "|",
    "(",
    ")",
    "(?:",
    "*",
    "+?",
    "?",
    "{2}",
    "{0,3}",
]


@given(st.lists(st.sampled_from(PIECES), max_size=7).map("".join), st.text("ab1.\n-é", max_size=8))
def test_simple_regex_gives_the_same_result_in_python_and_in_the_cel_engine(pattern, text):
    compiled = regex_match._compile_with_python(pattern)
    if compiled is not None:
        context = engine().Context(variables={"t": text, "p": regex_match._ascii(pattern)})
        assert (compiled.search(text) is not None) is engine().compile("t.matches(p)").execute(context)


@pytest.mark.parametrize(
    "pattern", ["^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", r"^\d+(\.\d+)?$", "^(Always|Never)$", "^https?://.+$"]
)
def test_common_regex_patterns_are_compiled_with_the_python_re_module(pattern):
    assert regex_match._compile_with_python(pattern) is not None


@pytest.mark.parametrize(
    "pattern", [*CATASTROPHIC_PATTERNS, "a*+", "[[:alpha:]]", r"\pL", r"\s", "(?i)a", "[a&&b]", r"(a)\1"]
)
def test_unsafe_or_incompatible_regex_patterns_are_not_compiled_with_the_python_re_module(pattern):
    assert regex_match._compile_with_python(pattern) is None


def test_regex_syntax_error_is_reported_on_one_line():
    with pytest.raises(ValueError, match=r"^error parsing regexp: unclosed group$"):
        matches("", "(")

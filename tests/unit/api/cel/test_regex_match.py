"""Patterns that clients write: none may keep the server busy."""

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

EVIL = ["(a+)+$", "(a|a)*b", "(a|aa)+$", "(.*a){30}$", "(a?){40}a{40}$", "a*a*a*a*a*a*a*b", "(x+x+)+y"]
TEXT = "a" * 20_000 + "!"
ENGINES = [regex_find.find_matches, lambda text, pattern: regex_find.bounded_search(pattern)(text)]


@pytest.mark.parametrize("pattern", EVIL)
def test_none_takes_long(pattern):
    """Each of them would outlast the test's time limit by ages in an engine that goes back."""
    assert not matches(TEXT, pattern) or "{40}" in pattern
    assert FUNCTIONS["find"](TEXT, pattern) == "" or "{40}" in pattern
    assert len(FUNCTIONS["findAll"](TEXT, pattern)) <= 1


@pytest.mark.parametrize("pattern", EVIL)
def test_nor_without_the_library(pattern):
    with pytest.raises(ValueError, match="too long"):
        list(regex_find.bounded_search(pattern)(TEXT))


@pytest.mark.parametrize("expression", ["t.matches(p)", "t.find(p) == ''", "t.findAll(p).size() == 0"])
@pytest.mark.parametrize("pattern", EVIL[:4])
def test_nor_in_cel(expression, pattern):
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
def test_what_is_found(engine, text, pattern, found):
    assert list(engine(text, pattern)) == found


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("pattern", ["(", "a{2,1}", r"(a)\1", "(?=a)", "(?<!a)b", "[z-a]"])
def test_what_is_no_pattern(engine, pattern):
    with pytest.raises(ValueError, match=r".+"):
        engine("x", pattern)


def test_cel_says_so():
    with pytest.raises(CelError):
        compile_expression("'x'.find('(')").evaluate({})


@given(st.from_regex(r"(\(?[ab.]\)?[*+?]?\|?){1,6}", fullmatch=True), st.text("ab", max_size=12))
def test_both_engines_agree(pattern, text):
    try:
        expected = next(regex_find.bounded_search(pattern)(text), None)
    except ValueError:
        return
    assert next(regex_find.find_matches(text, pattern), None) == expected


def test_the_library_is_loaded_only_when_something_is_sought(monkeypatch):
    real = builtins.__import__
    asked = []
    monkeypatch.delitem(sys.modules, "re2", raising=False)

    def note(name, *more, **others):
        asked.append(name)
        return real(name, *more, **others)

    monkeypatch.setattr(builtins, "__import__", note)
    assert matches("abc", "^a")
    assert compile_expression("'a'.matches('a')").holds({})
    assert "re2" not in sys.modules
    assert "re2" not in asked


def test_boards_without_it_do_as_well(monkeypatch):
    monkeypatch.setitem(sys.modules, "re2", None)
    regex_find._compiled.cache_clear()
    assert FUNCTIONS["findAll"]("a1b22", "[0-9]+") == ["1", "22"]
    with pytest.raises(ValueError, match="too long"):
        FUNCTIONS["find"](TEXT, "(a+)+$")
    regex_find._compiled.cache_clear()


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
def test_how_long_a_pattern_is_written_out(pattern, expected):
    assert pattern_size(pattern) == expected


HEAVY = "(a?){900}b"
"""One that takes any engine seconds for TEXT's like."""


def test_what_is_too_much_work_is_refused():
    with pytest.raises(ValueError, match="cost limit"):
        matches("a" * 1_000_000, HEAVY)
    assert matches("a" * 1_000_000, "a$")


@pytest.mark.parametrize("call", ["t.matches(p)", "t.find(p) == ''", "t.findAll(p) == []"])
def test_looking_for_patterns_costs_turns(call):
    budget = Budget(10_000)
    cheap = compile_expression(call.replace("(p)", "('^a+$')"))
    cheap.evaluate({"t": "aaa"}, budget=budget)
    assert budget.turns > 9990
    with pytest.raises(CostExceeded, match="cost limit"):
        compile_expression(call).evaluate({"t": "a" * 10_000, "p": HEAVY}, budget=budget)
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
def test_plain_patterns_mean_the_same_to_python(pattern, text):
    quick = regex_match._quick(pattern)
    if quick is not None:
        context = engine().Context(variables={"t": text, "p": regex_match._ascii(pattern)})
        assert (quick.search(text) is not None) is engine().compile("t.matches(p)").execute(context)


@pytest.mark.parametrize(
    "pattern", ["^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", r"^\d+(\.\d+)?$", "^(Always|Never)$", "^https?://.+$"]
)
def test_usual_patterns_are_plain(pattern):
    assert regex_match._quick(pattern) is not None


@pytest.mark.parametrize("pattern", [*EVIL, "a*+", "[[:alpha:]]", r"\pL", r"\s", "(?i)a", "[a&&b]", r"(a)\1"])
def test_others_are_not(pattern):
    assert regex_match._quick(pattern) is None


def test_mistakes_are_told_in_a_line():
    with pytest.raises(ValueError, match=r"^error parsing regexp: unclosed group$"):
        matches("", "(")

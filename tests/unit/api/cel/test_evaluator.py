"""Tests the precedence, literals and variable scopes of CEL expressions."""

import pytest

from edgekube.api.cel import CelError, compile_expression, compile_with
from edgekube.api.cel.parser import MAX_HEIGHT, MAX_NESTING


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("10 - (4 - 3)", 9),
        ("10 - 4 - 3", 3),
        ("(1 + 2) * -(3 + 1)", -12),
        ("(true || false) && false", False),
        ("!(1 < 2) == false", True),
        ("(true ? false : true) ? 1 : (false ? 2 : 3)", 3),
        ("([1] + [2])[1]", 2),
        ("[1, 2].filter(x, x == 1 ? false : true)", [2]),
        ("-9223372036854775808", -(2**63)),
        (".5 + 1e1", 10.5),
        ("[-7 / 2, -7 % 2, 7u / 2u]", [-3, -1, 3]),
        ("[1 == 1.0, [1] == [true], true in [1]]", [True, False, False]),
        (r"['\u00e4\101\x41', b'\xffä']", ["äAA", b"\xff\xc3\xa4"]),
        ("[1 / 0 == 1 || true, 1 / 0 == 1 && false]", [True, False]),
        ("type(duration('-1h')) == google.protobuf.Duration", True),
        ("'a' // + 'b'\n + r'\\'", "a\\"),
    ],
)
def test_cel_operators_and_literals_follow_the_language_definition(text, value):
    assert compile_expression(text).evaluate({}) == value


def test_cel_bind_does_not_change_the_variables_of_an_enclosing_loop():
    text = "['a'].transformList(i, v, cel.bind(__4, {'v': 'large'}, [v, __4.v]))"
    assert compile_expression(text).evaluate({}) == [["a", "large"]]


def test_inner_cel_loop_variable_shadows_outer_variable_with_the_same_name():
    assert compile_expression("[[7]].transformList(i, v, v.map(v, v + i))").evaluate({}) == [[7]]


def test_cel_loop_variable_is_declared_only_inside_its_macro():
    assert compile_with("[1].all(x, x == 1)", ()).holds({})
    with pytest.raises(CelError, match="undeclared reference to 'x'"):
        compile_with("[1].all(x, true) && x == 1", ())


def test_cel_syntax_error_shows_its_position_in_the_original_expression():
    with pytest.raises(CelError) as raised:
        compile_expression("self.?a.all(x, x +)")
    assert "<input>:1:19: Syntax error" in str(raised.value)
    assert " | self.?a.all(x, x +)\n" in str(raised.value)


def test_cel_nesting_depth_is_limited():
    assert compile_expression("(" * 50 + "true" + ")" * 50).holds({})
    with pytest.raises(CelError, match="nested"):
        compile_expression("(" * MAX_NESTING + "true" + ")" * MAX_NESTING)


@pytest.mark.parametrize("link", [" + 'a'", ".trim()"])
def test_number_of_chained_cel_operations_is_limited(link):
    longest = "'a'" + link * (MAX_HEIGHT - 1)
    assert compile_expression(longest).evaluate({}).startswith("a")
    with pytest.raises(CelError, match="chained operations"):
        compile_expression(longest + link)


def test_chain_of_1000_cel_or_operators_is_not_rejected_as_too_deep():
    assert compile_expression("false || " * 1000 + "true").holds({})

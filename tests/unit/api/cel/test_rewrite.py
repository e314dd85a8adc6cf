"""Tests that rewriting an expression for the CEL library preserves the meaning of the checked syntax tree."""

import pytest

from edgekube.api.cel import CelError, compile_expression, compile_with
from edgekube.api.cel.parser import MAX_HEIGHT, MAX_NESTING
from edgekube.api.cel.value_size import check_selector_size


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
        ("'a' // + 'b'\n + r'\\'", "a\\"),
    ],
)
def test_translating_cel_for_the_evaluation_library_preserves_precedence_and_literals(text, value):
    assert compile_expression(text).evaluate({}) == value


@pytest.mark.parametrize("name", [f"__{number}" for number in range(8)])
def test_cel_expression_cannot_rebind_variables_that_the_compiler_generates(name):
    # If `v` could be replaced, the size estimate of a device selector would not apply to it.
    text = f"['a'].transformList(i, v, cel.bind({name}, {{'v': 'large'}}, [v, {name}.v]))"
    assert compile_expression(text).evaluate({}) == [["a", "large"]]


def test_inner_cel_loop_variable_shadows_outer_variable_with_the_same_name():
    assert compile_expression("[[7]].transformList(i, v, v.map(v, v + i))").evaluate({}) == [[7]]


@pytest.mark.parametrize(
    ("allowed", "rejected", "name"),
    [
        ("[1].all(x, x == 1)", "[1].all(x, __1 == 1)", "__1"),
        ("'a'.size() == 1", "'a'.__size__() == 1", "__size__"),
        ("lists.range(1) == [0]", "lists_range(1) == [0]", "lists_range"),
    ],
)
def test_cel_expression_cannot_reference_names_that_the_compiler_generates(allowed, rejected, name):
    assert compile_expression(allowed).holds({})
    with pytest.raises(CelError, match=f"undeclared reference to '{name}'"):
        compile_expression(rejected)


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
    check_selector_size(longest)
    assert compile_expression(longest).evaluate({}).startswith("a")
    with pytest.raises(CelError, match="chained operations"):
        compile_expression(longest + link)


def test_chain_of_1000_cel_or_operators_is_not_rejected_as_too_deep():
    assert compile_expression("false || " * 1000 + "true").holds({})

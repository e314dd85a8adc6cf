"""Tests that the CEL type checker accepts valid rules and reports type errors with Kubernetes' messages."""

import pytest

from edgekube.api.cel.cel_types import type_of_schema
from edgekube.api.cel.type_checker import check

INTEGER, STRING, NUMBER, BOOLEAN = ({"type": name} for name in ("integer", "string", "number", "boolean"))


def object_schema(**properties):
    return {"type": "object", "properties": properties}


def text(form):
    return {"type": "string", "format": form}


SCHEMA = object_schema(
    i=INTEGER,
    s=STRING,
    n=NUMBER,
    b=BOOLEAN,
    bytes=text("byte"),
    long=text("duration"),
    day=text("date"),
    time=text("date-time"),
    list={"type": "array", "items": INTEGER},
    map={"type": "object", "additionalProperties": INTEGER},
    objs={"type": "array", "items": object_schema(k=STRING, v=STRING, v2=STRING)},
    one=object_schema(f=STRING, **{"if": STRING, "a-b": STRING}),
    either={"x-kubernetes-int-or-string": True},
    pod={"type": "object", "x-kubernetes-embedded-resource": True},
    free={"type": "object", "x-kubernetes-preserve-unknown-fields": True},
    null={"type": "integer", "nullable": True},
)
SCOPE = {"self": type_of_schema(SCHEMA, "self", root=True)}

VALID_RULES_TEXT = """
self.i < 10.0 && self.i <= self.n && 5 < 10.0 && double(self.i) == self.n && self.i == int(self.n)
self.s.startsWith('Rook') && !self.s.matches('^[0-9]*$') && type(self.s) == string && size(self.s) == 12
self.s.indexOf('o', 2) == 2 && self.s.split(' ', 2) == ['Rook', 'takes'] && self.s.substring(4, 10).trim() == 'takes'
'%d %s %f'.format([1, 'abc', 1.0]) == '1 abc 1.0' && self.s == '''l1
l2'''
self.bytes == b'AB' && self.bytes == bytes('AB') && type(self.bytes) == bytes && size(self.bytes) == 2
self.long == duration('1h2m') + duration('3s4ms') && self.long.getHours() == 1 && type(self.long) == google.protobuf.Duration
self.day.getDate() == 16 && self.day.getMonth() == 06 && self.time.getHours('01:00') == 19 && self.time - self.day > self.long
self.time == timestamp('2011-08-18T00:00:00.000+01:00') + duration('19h3m37s10ms')
int(self.s) == self.i && string(self.b) == 'true' && timestamp(self.s) == self.time
1 in self.list && self.list[0] in self.list && self.list + [4, 5] == [1, 2, 3, 4, 5] && self.list + self.list == []
[-3, 1].map(e, e * 2).sortBy(e, -(e * e)) == [2, -6] && lists.range(3).sortBy(e, -e) == [2, 1, 0]
dyn([1, 2]).flatten() == [1, 2] && [false, true].reverse() == [true, false] && [1].distinct() == [1]
['a'].join('-') == 'a' && self.objs.map(o, o.v).join() == 'a' && self.list.sum() == 3 && self.list.max() > self.i
sets.contains(['a', 'b'], []) && sets.intersects([1, 2], [2])
self.objs[0] == self.objs[1] && self.objs == [self.objs[0], self.objs[1]] && size(self.objs + [self.objs[0]]) == 3
self.map == {'k1': 1} && 'k1' in self.map && !has(self.map.a) && self.map.all(k, self.map[k] > 0)
self.map.all(k, v, v > 0) && self.map.transformMapEntry(k, v, v > 1, {k + '2': v + 1}).size() == 1
self.objs.exists(i, m, i > 0 && has(m.v2) && m.v2 == 'z') && self.objs.map(m, has(m.v2), m.v2).size() == 1
self.kind == 'Pod' && self.metadata.name == 'foo' && self.pod.apiVersion == 'v1' && self.pod.metadata.generateName == 'x'
self.one.if == 'a' || self.one.__if__ == 'a' || self.one.a__dash__b == 'c'
self.either == 1 || self.either == '25%' || type(self.either) == int
self.?one.?f.orValue('x') == 'x' && self.one.?f.hasValue() && optional.of(1).value() == 1 && self.?map[?'a'].orValue(0) == 0
self.objs.all(a, self.objs.exists_one(b, a.k == b.k)) ? self.i > 0 : self.n > 1e-5
self.one != null && self.time != null && [self.s, 'a', self.i > 1 ? 'b' : 'c'].exists(x, x.size() > 1)
!(has(self.one.f) && self.one.f in ['HTTP', "TLS"]) || -self.i < 0 && !!self.b // a comment
quantity('10Mi').isLessThan(quantity('1Gi')) && url('https://a/b').getHost() == 'a' && ip('::1').family() == 6
cel.bind(x, self.i, x > 1) && self.?s.optMap(y, y.size()).orValue(0) == 0
"""  # noqa: E501
RULES = [rule for rule in VALID_RULES_TEXT.replace("\nl2", "\x00l2").strip().split("\n") if rule]


@pytest.mark.parametrize("rule", [rule.replace("\x00", "\n") for rule in RULES])
def test_cel_type_checker_accepts_valid_rules(rule):
    kind, errors = check(rule, SCOPE)
    assert (kind.name, errors) == ("bool", "")


@pytest.mark.parametrize(
    ("rule", "column", "message"),
    [
        ("self.x", 5, "undefined field 'x'"),
        ("has(self.one.z)", 4, "undefined field 'z'"),
        ("self.i == 's'", 8, "found no matching overload for '_==_' applied to '(int, string)'"),
        ("self.n == 1", 8, "found no matching overload for '_==_' applied to '(double, int)'"),
        ("self.i == null", 8, "found no matching overload for '_==_' applied to '(int, null)'"),
        ("self.one['f'] == 'a'", 9, "found no matching overload for '_[_]' applied to '(self.one, string)'"),
        (
            "self.one == {'f': 'a'}",
            10,
            "found no matching overload for '_==_' applied to '(self.one, map(string, string))'",
        ),
        ("self.objs.all(o, o.w == '')", 19, "undefined field 'w'"),
        ("self.i.f", 7, "type 'int' does not support field selection"),
        ("has(self.metadata.namespace)", 4, "undefined field 'namespace'"),
        ("has(self.pod.spec)", 4, "undefined field 'spec'"),
        ("self.free.x == 1", 10, "undefined field 'x'"),
        (
            "self.list == ['a']",
            11,
            "found no matching overload for '_==_' applied to '(list(int), list(string))'",
        ),
        (
            "self.i.startsWith('a')",
            18,
            "found no matching overload for 'startsWith' applied to 'int.(string)'",
        ),
        ("self.s + 1 == 'a1'", 8, "found no matching overload for '_+_' applied to '(string, int)'"),
        (
            "self.i.all(x, true)",
            5,
            "expression of type 'int' cannot be range of a comprehension (must be list, map, or dynamic)",
        ),
        ("other == 1", 1, "undeclared reference to 'other' (in container '')"),
    ],
)
def test_cel_type_errors_use_the_kubernetes_message_format(rule, column, message):
    _, errors = check(rule, SCOPE)
    assert errors == f"ERROR: <input>:1:{column}: {message}\n | {rule}\n | {'.' * (column - 1)}^"


def test_each_cel_type_error_reports_its_own_line_and_column():
    _, errors = check("self.x == 1 &&\n\tself.y", SCOPE)
    assert [line for line in errors.split("\n") if "ERROR" in line] == [
        "ERROR: <input>:1:5: undefined field 'x'",
        "ERROR: <input>:2:6: undefined field 'y'",
    ]


@pytest.mark.parametrize(
    "rule", ["", "self.", "(((", "self.i ==", "[1", "{'a'}", "a ? b", "(" * 200, "self.`a-b` == 1"]
)
def test_cel_type_checker_leaves_syntax_errors_to_the_compiler(rule):
    assert check(rule, SCOPE) == (check("", {})[0], "")


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_type_checker_does_not_expand_types_that_double_in_each_macro():
    doubling = ".map(a, {a: a})"
    assert "applied to '(list(map(int, int)), int)'" in check(f"[1]{doubling} + 1", {})[1]
    assert len(check(f"[1]{doubling * 16} + 1", {})[1]) < 2000


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_type_checker_limits_the_errors_that_each_repeat_the_expression():
    assert check("[!1, !1]", {})[1].count("ERROR") == 2
    assert check(f"[{'!1, ' * 500}]", {})[1].count("ERROR") == 20

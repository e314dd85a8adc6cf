"""Tests CEL evaluation with the Kubernetes function library, schema validation rules and cost limits."""

import pytest

from edgekube.api.cel import (
    CelError,
    CostExceeded,
    check_rules,
    compile_expression,
    compile_with,
    compiled_rules,
)
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.work_budget import WorkBudget


@pytest.mark.parametrize(
    "text",
    [
        "[0, ?self.?b, ?optional.of(1), ] == [0, 1]",
        "1 in [?optional.of(1)]",
        "[?[?optional.of(1)][?0]] == [1]",
        "{?'b': self.?b, 'c': true ? 1 : 2, ?'d': optional.of([2])} == {'c': 1, 'd': [2]}",
        "Object{?b: self.?b, ?c: optional.of(1)} == {'c': 1}",
        "[1, 2].all(x, [?optional.of(x)][0] == x)",
        "timestamp('2020-01-01T03:00:00+02:00').getHours() == 1",
        "duration('2h').getHours() == 2",
        "'TacoCat'.lowerAscii() == 'tacocat'",
        "'a,b,c'.split(',') == ['a', 'b', 'c']",
        "['a', 'b'].join('-') == 'a-b'",
        "'a,b,c'.split(',', 2) == ['a', 'b,c']",
        "'hello'.substring(1, 3) == 'el'",
        "'hello'.charAt(4) == 'o'",
        "'hello mellow'.indexOf('ello', 2) == 7",
        "'hello mellow'.lastIndexOf('l') == 9",
        "' x '.trim() == 'x'",
        "'wello hello'.replace('he', 'we') == 'wello wello'",
        "'%s has %d of %.1f'.format(['x', 3, 1.25]) == 'x has 3 of 1.2'",
        "[1, 2, 3].sum() == 6",
        "[1, 3, 2].max() == 3",
        "!['b', 'a'].isSorted()",
        "[1, 2, 2].lastIndexOf(2) == 2",
        "'abc 123'.find('[0-9]+') == '123'",
        "'a1b22'.findAll('[0-9]+') == ['1', '22']",
        "quantity('1Gi').isGreaterThan(quantity('1G'))",
        "quantity('1500m').add(quantity('500m')).asInteger() == 2",
        "quantity('200M').compareTo(quantity('0.2G')) == 0",
        "!isQuantity('2x')",
        "quantity('1') == quantity('1000m')",
        "url('https://example.com:8080/a?b=c').getPort() == '8080'",
        "url('https://u@example.com/a').getHostname() == 'example.com'",
        "ip('127.0.0.1').isLoopback()",
        "ip('::1').family() == 6",
        "cidr('10.0.0.0/8').containsIP('10.1.2.3')",
        "cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16')",
        "!isCIDR('10.0.0.0')",
        "cidr('10.1.2.3/8').prefixLength() == 8",
        "self.items.all(i, i.size > 0) && self.items.exists_one(i, i.name == 'a')",
        "has(self.a) && !has(self.b)",
        "self.?b.orValue(7) == 7 && self.?a.orValue(7) == 1",
        "!self.?b.c.d.hasValue()",
        "self.items[?0].name.orValue('') == 'a'",
        "!self.items[?5].hasValue()",
        "self.?items[0].size.value() == 1",
        "{'x': {'y': 1}}.?x.y.orValue(0) == 1",
        "self[?'a'].optMap(v, v + 1).orValue(0) == 2",
        "!self.?b.optMap(v, v + 1).hasValue()",
        "self.?b.or(self.?a).value() == 1",
        "self.?a.optFlatMap(v, optional.of(v)).value() == 1",
        "[self.a].size() == 1 && self.a == 1 ? [1][0] == 1 : false",
        "sets.contains([1, 2], [1]) && !sets.intersects([1], [2]) && sets.equivalent([1, 1], [1])",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && semver('1.0.0-rc.1').isLessThan(semver('1.0.0'))",
        "!isSemver('v1.2')",
        (
            "semver('v1.2', true).minor() == 2 "
            "&& semver('1.0.0-alpha.2').compareTo(semver('1.0.0-alpha.10')) == -1"
        ),
        "!format.dns1123Label().validate('a-b').hasValue()",
        "format.named('dns1123Label').value().validate('A').value().size() == 1",
        "!format.named('nothing').hasValue()",
        "ip.isCanonical('::1') && !ip.isCanonical('::0:1')",
        "cidr('10.1.0.0/16').ip() == ip('10.1.0.0')",
        "[1, 2].all(i, v, v == i + 1) && !['a'].exists(i, v, v == 'b') && [5, 6].existsOne(i, v, i == 1)",
        "{'a': 1, 'b': 2}.exists(k, v, k == 'b' && v == 2)",
        "[3, 4].transformList(i, v, i > 0, v * 2) == [8]",
        "{'a': 1, 'b': 2}.transformMap(k, v, v + 1) == {'a': 2, 'b': 3}",
        "[7].transformMap(i, v, i == 0, v) == {0: 7}",
        "['x'].transformMapEntry(i, v, {v: i}) == {'x': 0}",
        "[[1, 2]].all(i, row, row.all(j, v, v == j + i + 1))",
        "[0, 1].exists(x, 1 / x == 1) && ![0, 2].all(x, 1 / x == 1)",
        "[[0], [0, 1]].exists(i, l, l.exists(x, 1 / x == 1))",
        "size('äb') == 2 && 'ä'.size() == 1 && size(b'ab') == 2",
        "'ÄB'.lowerAscii() == 'Äb'",
        "'abab'.lastIndexOf('ab', 1) == 0",
        "string(true) + string(duration('1h')) + string(1.5) == 'true3600s1.5'",
        "bool('true') && !bool('0')",
        "string(timestamp(10)) == '1970-01-01T00:00:10Z' && int(timestamp(10)) == 10",
        "type('a') == string && type(1) == int",
        "timestamp(0).getHours('Europe/Berlin') == 1 && timestamp(0).getDayOfWeek('-02:30') == 3",
        "size(strings.quote('\"')) == 4",
        "[2, 1, 2].distinct().sort() == lists.range(3).slice(1, 3)",
        "[[1], [2]].flatten().last().value() == 2 && ![].first().hasValue()",
        "['bb', 'ä'].sortBy(x, size(x)) == ['ä', 'bb']",
        "{'a': 'ä'}.transformMap(k, v, size(v)) == {'a': 1}",
        (
            "['ä'].all(s, s.size() == 1 && size(s) in [1]) && self.items.size() == 2 "
            "&& self.items[0].name.size() == 1"
        ),
        "optional.unwrap([self.?a, self.?b]) == [1]",
        "has(self.?items[0].name) && !has(self.?b.c)",
        (
            "ip('::0:1') == ip('::1') && !isIP('fe80::1%eth0') && !isIP('::ffff:1.2.3.4') "
            "&& !isCIDR('10.0.0.0/255.0.0.0')"
        ),
        (
            "!ip('169.254.0.1').isGlobalUnicast() && ip('224.0.0.1').isLinkLocalMulticast() "
            "&& ip('ff02::1').isLinkLocalMulticast()"
        ),
        (
            "url('/b c').getEscapedPath() == '/b%20c' "
            "&& url('/?k').getQuery() == {'k': ['']} && !isURL('https://a:b/')"
        ),
        "self.a in [1, 2] ? true : false",
        "duration('1h') > duration('59m')",
        "timestamp('2026-01-01T00:00:00Z').getFullYear() == 2026",
    ],
)
def test_kubernetes_cel_library_functions_return_the_expected_results(text):
    variables = {"self": {"a": 1, "items": [{"name": "a", "size": 1}, {"name": "b", "size": 2}]}}
    assert compile_expression(text).holds(variables)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("self.", "compilation failed"),
        ("", "expression is empty"),
        ("nonsense(1)", "undeclared reference to 'nonsense'"),
        ("'" + "x" * 20000 + "'", "longer than"),
    ],
)
def test_invalid_cel_expression_fails_to_compile(text, message):
    with pytest.raises(CelError, match=message):
        compile_expression(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("self.missing == 1", "no such key: missing"),
        ("1 / 0 == 1", "division by zero"),
        ("self.a", "must evaluate to a bool"),
        ("'a'.substring(3) == ''", "index out of range"),
        ("[0, 1].all(x, 1 / x == 1)", "division by zero"),
        ("[0, 2].exists(x, 1 / x == 1)", "division by zero"),
        ("lists.range(1000000) == []", "at most"),
    ],
)
def test_cel_runtime_error_is_reported_with_its_cause(text, message):
    with pytest.raises(CelError, match=message):
        compile_expression(text).holds({"self": {"a": 1}})


def schema(**spec):
    return {"type": "object", "properties": {"spec": {"type": "object", **spec}}}


def rule(text, **more):
    return [{"rule": text, **more}]


UNORDERED = schema(
    properties={
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "integer"}},
        "map": {
            "type": "array",
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["n"],
            "items": {"type": "object"},
        },
        "list": {"type": "array", "items": {"type": "integer"}},
    },
    **{"x-kubernetes-validations": rule("self == oldSelf", message="fixed")},
)
CHANGED = [("spec", 'Invalid value: "object": fixed')]
RULES = [
    (
        UNORDERED,
        {"spec": {"set": [1, 2], "map": [{"n": 1}, {"n": 2}]}},
        {"spec": {"set": [2, 1], "map": [{"n": 2}, {"n": 1}]}},
        [],
    ),
    (UNORDERED, {"spec": {"set": [1, 2]}}, {"spec": {"set": [2, 3]}}, CHANGED),
    (UNORDERED, {"spec": {"map": [{"n": 1, "v": 1}]}}, {"spec": {"map": [{"n": 1, "v": 2}]}}, CHANGED),
    (UNORDERED, {"spec": {"list": [1, 2]}}, {"spec": {"list": [2, 1]}}, CHANGED),
    (
        schema(
            properties={"namespace": {"type": "string"}},
            **{"x-kubernetes-validations": rule("self.namespace == self.__namespace__")},
        ),
        {"spec": {"namespace": "a"}},
        None,
        [],
    ),
    (
        schema(
            properties={"a": {"type": "string", "nullable": True}},
            **{"x-kubernetes-validations": rule("!has(self.a)")},
        ),
        {"spec": {"a": None}},
        None,
        [],
    ),
    (
        schema(
            properties={
                "a": {
                    "type": "string",
                    "format": "duration",
                    "x-kubernetes-validations": rule("self == duration('24h')"),
                }
            }
        ),
        {"spec": {"a": "1d"}},
        None,
        [],
    ),
    (
        schema(
            properties={"a": {"type": "integer"}},
            **{"x-kubernetes-validations": rule("self.a > 1", message="too few")},
        ),
        {"spec": {"a": 1}},
        None,
        [("spec", 'Invalid value: "object": too few')],
    ),
    (
        schema(
            **{
                "x-kubernetes-validations": rule(
                    "self.a > 1",
                    messageExpression="'got ' + string(self.a)",
                    fieldPath=".a",
                    reason="FieldValueForbidden",
                )
            },
            properties={"a": {"type": "integer"}},
        ),
        {"spec": {"a": 1}},
        None,
        [("spec.a", "Forbidden: got 1")],
    ),
    (
        schema(
            properties={
                "a": {"type": "string", "x-kubernetes-validations": rule("self == oldSelf", message="fixed")}
            }
        ),
        {"spec": {"a": "y"}},
        {"spec": {"a": "x"}},
        [("spec.a", 'Invalid value: "string": fixed')],
    ),
    (
        schema(properties={"a": {"type": "string", "x-kubernetes-validations": rule("self == oldSelf")}}),
        {"spec": {"a": "y"}},
        None,
        [],
    ),
    (
        schema(
            properties={
                "items": {
                    "type": "array",
                    "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["n"],
                    "items": {
                        "type": "object",
                        "properties": {"n": {"type": "string"}, "v": {"type": "integer"}},
                        "x-kubernetes-validations": rule("self.v >= oldSelf.v"),
                    },
                }
            }
        ),
        {"spec": {"items": [{"n": "b", "v": 1}, {"n": "a", "v": 1}]}},
        {"spec": {"items": [{"n": "a", "v": 2}]}},
        [("spec.items[1]", 'Invalid value: "object": failed rule: self.v >= oldSelf.v')],
    ),
    (
        schema(
            properties={"when": {"type": "string", "format": "date-time"}},
            **{"x-kubernetes-validations": rule("self.when < timestamp('2026-01-01T00:00:00Z')")},
        ),
        {"spec": {"when": "2027-01-01T00:00:00Z"}},
        None,
        [("spec", "Invalid value: \"object\": failed rule: self.when < timestamp('2026-01-01T00:00:00Z')")],
    ),
    (
        schema(
            properties={"when": {"type": "string", "format": "date"}},
            **{"x-kubernetes-validations": rule("self == oldSelf")},
        ),
        {"spec": {"when": "2027-01-01"}},
        {"spec": {"when": "soon"}},
        [("spec", 'Invalid value: "object": failed rule: self == oldSelf')],
    ),
    (
        schema(
            properties={"b": {"type": "string", "format": "byte"}},
            **{"x-kubernetes-validations": rule("self.b == b'AB' && size(self.b) == 2")},
        ),
        {"spec": {"b": "QUI="}},
        None,
        [],
    ),
    (
        schema(
            properties={"a-b": {"type": "number"}, "in": {"type": "string"}},
            **{"x-kubernetes-validations": rule("self.a__dash__b > 1.5 && self.__in__ == 'x'")},
        ),
        {"spec": {"a-b": 2, "in": "x"}},
        None,
        [],
    ),
    (
        schema(
            additionalProperties={
                "type": "integer",
                "x-kubernetes-validations": rule("self > 0", message="positive"),
            }
        ),
        {"spec": {"k": 0}},
        None,
        [("spec[k]", 'Invalid value: "integer": positive')],
    ),
    (
        schema(
            properties={"a": {"type": "integer"}},
            **{
                "x-kubernetes-validations": rule(
                    "oldSelf.hasValue() ? oldSelf.value().a <= self.a : self.a > 0", optionalOldSelf=True
                )
            },
        ),
        {"spec": {"a": 0}},
        None,
        [
            (
                "spec",
                (
                    'Invalid value: "object": failed rule: oldSelf.hasValue() ? '
                    "oldSelf.value().a <= self.a : self.a > 0"
                ),
            )
        ],
    ),
    (
        schema(
            properties={"a": {"type": "integer"}},
            **{"x-kubernetes-validations": rule("oldSelf.?a.orValue(0) <= self.a", optionalOldSelf=True)},
        ),
        {"spec": {"a": 1}},
        {"spec": {"a": 2}},
        [("spec", 'Invalid value: "object": failed rule: oldSelf.?a.orValue(0) <= self.a')],
    ),
    (
        schema(**{"x-kubernetes-validations": rule("self.nothing == 1")}),
        {"spec": {}},
        None,
        [("spec", 'Invalid value: "object": rule "self.nothing == 1" failed: no such key: nothing')],
    ),
]


@pytest.mark.parametrize(("tree_schema", "new", "old", "expected"), RULES)
def test_schema_validation_rules_report_the_expected_field_errors(tree_schema, new, old, expected):
    problems = FieldErrors()
    compiled_rules(tree_schema)(new, old, problems)
    assert [(cause.field, cause.message) for cause in problems.causes] == expected


def test_schema_without_cel_rules_compiles_to_no_validator():
    assert compiled_rules(schema(properties={"a": {"type": "string"}})) is None


def test_cel_rule_that_does_not_compile_is_reported_at_its_schema_path():
    problems = FieldErrors()
    check_rules(
        schema(properties={"a": {"type": "string", "x-kubernetes-validations": rule("self.(")}}),
        "s",
        problems,
    )
    assert [cause.field for cause in problems.causes] == [
        "s.properties[spec].properties[a].x-kubernetes-validations[0].rule"
    ]


# Cost limits.

NESTED = "self.l.all(x, self.l.all(y, self.l.all(z, z >= 0)))"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("self.l.all(x, x >= 0 && x < 10)", True),
        ("self.l.exists(x, x == 3) && !self.l.exists(x, x == 30)", True),
        ("self.l.exists_one(x, x == 3)", True),
        ("self.l.map(x, x * 2) == [0, 2, 4, 6]", True),
        ("self.l.map(x, x > 1, x * 2) == [4, 6]", True),
        ("self.l.filter(x, x > 1 || x == 0).size() == 3", True),
        ("self.m.all(k, self.m[k].exists(v, v == k))", True),
        ("self.l.map(x, [x, x].map(y, y + 1)).all(p, p[0] == p[1])", True),
        ("['a,b)', \"c(\"].all(t, t.contains(',') || t == 'c(') // (", True),
        ("self.l.map(x, {'a': x}).all(o, o.a >= 0 ? true : false)", True),
    ],
)
def test_cel_comprehension_macros_return_the_expected_values(text, expected):
    variables = {"self": {"l": [0, 1, 2, 3], "m": {"a": ["a"], "b": ["c", "b"]}}}
    program = compile_expression(text)
    assert program.text == text
    assert program.evaluate(variables) == expected


def test_cel_evaluation_stops_when_the_cost_budget_is_exhausted():
    variables = {"self": {"l": list(range(300))}}
    with pytest.raises(CostExceeded, match="actual cost limit exceeded"):
        compile_expression(NESTED).holds(variables, budget=WorkBudget(10_000))
    budget = WorkBudget(2000)
    assert compile_expression("self.l.all(x, x >= 0)").holds(variables, budget=budget)
    assert 600 < budget.steps < 2000
    with pytest.raises(CostExceeded):
        compile_expression("self.l.map(x, self.l.map(y, y)).size() > 0").holds(variables, budget=budget)
    with pytest.raises(CostExceeded, match="running out of cost budget"):
        compile_expression("true").holds({}, budget=budget)


def test_cel_rule_over_the_cost_limit_is_reported_and_remaining_rules_are_skipped():
    schema = {"type": "object", "x-kubernetes-validations": [{"rule": NESTED}, {"rule": "false"}]}
    problems = FieldErrors()
    compiled_rules(schema)({"l": list(range(300))}, None, problems)
    (cause,) = problems.causes
    assert (
        "no further validation rules will be run due to call cost exceeds limit for rule: " + NESTED
        in cause.message
    )


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (
            "Object{spec: Object.spec{replicas: size('ab'), names: ['a']}}",
            {"spec": {"replicas": 2, "names": ["a"]}},
        ),
        (
            "Object{metadata: Object.metadata{labels: {'a/b': 'c', \"d\": self}}}",
            {"metadata": {"labels": {"a/b": "c", "d": "x"}}},
        ),
        (
            "[JSONPatch{op: 'add', path: '/a/' + jsonpatch.escapeKey('b/c~'), value: Object.b{c: 1}}]",
            [{"op": "add", "path": "/a/b~1c~0", "value": {"c": 1}}],
        ),
        ("self == 'x' ? [JSONPatch{op: 'remove', path: '/a'}] : []", [{"op": "remove", "path": "/a"}]),
        ("['a'].map(n, Object.item{name: n, x__dash__y: true})", [{"name": "a", "x-y": True}]),
    ],
)
def test_cel_object_and_json_patch_literals_evaluate_to_plain_values(text, value):
    assert compile_expression(text).evaluate({"self": "x"}) == value


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("self.all(x, x > 1) && type(self) == list", ""),
        ("foo.bar == 1", "foo"),
        ("self.map(v, v + y).size() == 1", "y"),
        ("self.?a.optMap(v, v).hasValue()", ""),
        ("optional.of(self) == optional.none()", ""),
        ("self.x == 'foo'", ""),
    ],
)
def test_cel_compiler_rejects_undeclared_variables_and_accepts_declared_ones(text, missing):
    if not missing:
        compile_with(text, ["self"])
        return
    with pytest.raises(CelError, match=f"undeclared reference to '{missing}'"):
        compile_with(text, ["self"])


@pytest.mark.parametrize(
    "text",
    [
        "l.exists(a, l.exists(b, false))",
        "l.filter(a, false) == []",
        "l.exists_one(a, false)",
        "l.map(a, false, a) == []",
        "l.all((a), true)",
        "l.all(a, l.all(b, true) || true) || true",
        "l.exists(a, l.exists(b, b.x))",
        "l.sortBy(a, a) == l",
    ],
)
def test_every_cel_comprehension_stops_at_its_iteration_limit(text):
    budget = WorkBudget(10)
    with pytest.raises(CostExceeded):
        compile_expression(text).evaluate({"l": list(range(30))}, budget=budget)
    assert budget.steps >= -1


def test_cel_set_functions_use_hashing_instead_of_pairwise_comparison():
    class Item(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other):
            pytest.fail(f"{self} was compared with {other}")

    for name in ("sets.contains", "sets.equivalent", "sets.intersects"):
        assert not FUNCTIONS[name]([Item("a")], [Item("b")])


def test_cel_time_limit_applies_to_function_calls_outside_loops():
    with pytest.raises(CostExceeded):
        compile_expression("[1]" + ".reverse()" * 20).evaluate({}, budget=WorkBudget(seconds=-1))


@pytest.mark.parametrize("expression", ["!t.matches(p)", "t.find(p) == ''", "t.findAll(p) == []"])
def test_regex_matching_is_charged_to_the_cel_cost_budget(expression):
    program = compile_expression(expression)
    # Count only steps, because the CPU time depends on the machine.
    assert program.holds({"t": "a" * 20_000 + "!", "p": "(a+)+$"}, budget=WorkBudget(seconds=float("inf")))
    with pytest.raises(CostExceeded, match="cost limit"):
        program.holds({"t": "a" * 1_000_000, "p": "(a?){900}b"})
    with pytest.raises(CelError, match="error parsing regexp"):
        program.holds({"t": "a", "p": "("})


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_messages_of_validation_rules_are_limited_in_size_and_number():
    rules = rule("false", message="m" * 1000, messageExpression="self")
    check = compiled_rules({"type": "array", "items": {"type": "string", "x-kubernetes-validations": rules}})
    problems = FieldErrors()
    check(["short", "x" * 6000, *[""] * 10_000], None, problems)
    assert [cause.message[-5:] for cause in problems.causes[:2]] == ["short", "mmmmm"]
    assert len(problems.causes) < 1100

"""Tests which variables and result types the CEL expressions of an admission policy may use."""

import pytest

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.extensions.admission_policy import check_expressions

VARIABLES = [{"name": "a", "expression": "object.data"}, {"name": "b", "expression": "variables.a.x"}]


@pytest.mark.parametrize(
    ("spec", "field", "message"),
    [
        ({"validations": [{"expression": "variables.b == 1 && 'variables.c' != ''"}]}, "", ""),
        (
            {"validations": [{"expression": "variables.c == 1"}]},
            "validations[0].expression",
            "undefined field 'c'",
        ),
        ({"variables": VARIABLES[::-1]}, "variables[0].expression", "undefined field 'a'"),
        (
            {"validations": [{"expression": "params.x == 1"}]},
            "validations[0].expression",
            "undeclared reference to 'params'",
        ),
        ({"validations": [{"expression": "params.x == 1"}], "paramKind": {}}, "", ""),
        ({"validations": [{"expression": "1"}]}, "validations[0].expression", "must evaluate to bool"),
        (
            {"validations": [{"expression": "true", "messageExpression": "1"}]},
            "validations[0].messageExpression",
            "must evaluate to string",
        ),
        ({"auditAnnotations": [{"valueExpression": "null"}]}, "", ""),
        (
            {"auditAnnotations": [{"valueExpression": "true"}]},
            "auditAnnotations[0].valueExpression",
            "must evaluate to one of [string null_type] but got bool",
        ),
        (
            {"validations": [{"expression": "object.spec.paused"}]},
            "validations[0].expression",
            "must evaluate to bool but got dyn",
        ),
        (
            {"validations": [{"expression": "request.user.username == 'a'"}]},
            "validations[0].expression",
            "undefined field 'user'",
        ),
        (
            {
                "validations": [
                    {
                        "expression": "request.userInfo.groups.exists(g, g == 'a') "
                        "&& namespaceObject.metadata.labels.x == 'a'"
                    }
                ]
            },
            "",
            "",
        ),
        (
            {"mutations": [{"jsonPatch": {"expression": "[variables.z]"}}]},
            "mutations[0].jsonPatch.expression",
            "undefined field 'z'",
        ),
    ],
)
def test_admission_policy_expressions_are_checked_for_undefined_names_and_result_type(spec, field, message):
    errors = FieldErrors()
    check_expressions({"variables": VARIABLES, **spec}, errors)
    assert [cause.field for cause in errors.causes] == ([f"spec.{field}"] if field else [])
    assert all(message in cause.message for cause in errors.causes)

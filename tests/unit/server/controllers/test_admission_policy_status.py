"""Tests the type checking results in the status of a ValidatingAdmissionPolicy."""

import pytest

from edgekube.api.kinds.admissionregistration_v1 import VALIDATING_POLICIES
from edgekube.api.resource import Key
from edgekube.api.scheme import Scheme
from edgekube.server.controllers.admission_policy_status import matched_resources

KEY = Key("", "p")


def rule(groups=("apps",), versions=("v1",), resources=("deployments",)):
    return {
        "apiGroups": list(groups),
        "apiVersions": list(versions),
        "resources": list(resources),
        "operations": ["CREATE"],
    }


def policy(*expressions, rules=(), **spec):
    return {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": "p"},
        "spec": {
            "matchConstraints": {"resourceRules": list(rules) or [rule()]},
            "validations": [{"expression": expression} for expression in expressions],
            **spec,
        },
    }


async def status_of(control_plane, generation=1):
    async def observed():
        found = await control_plane.client.get(VALIDATING_POLICIES, KEY)
        return found.get("status", {}).get("observedGeneration") == generation

    await control_plane.eventually(observed)
    return (await control_plane.client.get(VALIDATING_POLICIES, KEY))["status"]


async def test_admission_policy_status_warns_about_type_errors_in_expressions(control_plane):
    tree = policy(
        "object.spec.replicas > 1",
        "object.replicas > 1",
        "variables.n == 'a'",
        variables=[{"name": "n", "expression": "object.spec.replicas"}],
    )
    tree["spec"]["validations"][0]["messageExpression"] = "'no ' + object.spec.replicas"
    await control_plane.client.create(VALIDATING_POLICIES, tree)
    kind = "apps/v1, Kind=Deployment"
    assert await status_of(control_plane) == {
        "observedGeneration": 1,
        "typeChecking": {
            "expressionWarnings": [
                {
                    "fieldRef": "spec.validations[0].messageExpression",
                    "warning": f"{kind}: ERROR: <input>:1:7: found no matching overload for "
                    "'_+_' applied to '(string, int)'\n"
                    " | 'no ' + object.spec.replicas\n | ......^\n",
                },
                {
                    "fieldRef": "spec.validations[1].expression",
                    "warning": (
                        f"{kind}: ERROR: <input>:1:7: undefined field 'replicas'\n | "
                        "object.replicas > 1\n | ......^\n"
                    ),
                },
                {
                    "fieldRef": "spec.validations[2].expression",
                    "warning": f"{kind}: ERROR: <input>:1:13: found no matching overload for "
                    "'_==_' applied to '(int, string)'\n"
                    " | variables.n == 'a'\n | ............^\n",
                },
            ]
        },
    }
    await control_plane.client.patch(
        VALIDATING_POLICIES, KEY, {"spec": {"validations": [{"expression": "object.spec.replicas > 1"}]}}
    )
    assert await status_of(control_plane, generation=2) == {"observedGeneration": 2, "typeChecking": {}}


async def test_admission_policy_type_check_covers_params_and_every_matched_kind(control_plane):
    rules = [rule(), rule([""], resources=["pods", "services"])]
    tree = policy(
        "object.spec.replicas == params.data.x && params.most == 1",
        rules=rules,
        paramKind={"apiVersion": "v1", "kind": "ConfigMap"},
    )
    await control_plane.client.create(VALIDATING_POLICIES, tree)
    (warning,) = (await status_of(control_plane))["typeChecking"]["expressionWarnings"]
    assert [line for line in warning["warning"].split("\n") if "ERROR" in line] == [
        "/v1, Kind=Pod: ERROR: <input>:1:12: undefined field 'replicas'",
        "ERROR: <input>:1:48: undefined field 'most'",
        "/v1, Kind=Service: ERROR: <input>:1:12: undefined field 'replicas'",
        "ERROR: <input>:1:48: undefined field 'most'",
        (
            "apps/v1, Kind=Deployment: ERROR: <input>:1:22: found no matching overload "
            "for '_==_' applied to '(int, string)'"
        ),
        "ERROR: <input>:1:48: undefined field 'most'",
    ]


@pytest.mark.parametrize(
    ("rules", "kinds"),
    [
        ([], []),
        ([rule(), rule(versions=["*"])], ["Deployment"]),
        ([rule(resources=["*"])], []),
        ([rule(resources=["deployments/*", "deployments/scale"])], []),
        ([rule(["", "apps"], resources=["pods", "deployments"])], ["Pod", "Deployment"]),
        ([rule(["nowhere"])], []),
    ],
)
def test_admission_policy_type_check_covers_only_resources_that_its_rules_name_explicitly(rules, kinds):
    found = matched_resources({"matchConstraints": {"resourceRules": rules}}, Scheme())
    assert [resource.kind for resource in found] == kinds

"""Tests of what webhooks and admission policies may change, and of how invalid responses are handled."""

import base64
import copy

import msgspec
import pytest
from aiohttp import web

from tests.support.apiserver.admission import MAPS, POLICY, bind, binding, config, put
from tests.support.apiserver.webhook_server import CONFIGS, allow, change, register

DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
DEPLOYMENT = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "d"},
    "spec": {
        "replicas": 1,
        "selector": {"matchLabels": {"a": "b"}},
        "template": {
            "metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "x"}]},
        },
    },
}


def rules_for(*resources):
    return [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": list(resources)}]


def patch_response(text):
    return {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(text).decode()}


async def register_mutating_webhook(api, webhooks, *operations, **more):
    await register(api, "Mutating", "m", webhooks.hook("/m", change(*operations), **more))


def op(path, value):
    return {"op": "add", "path": path, "value": value}


def policy(**spec):
    return {**copy.deepcopy(POLICY), "spec": {**copy.deepcopy(POLICY["spec"]), **spec}}


async def test_spec_change_by_a_webhook_increments_the_generation(api, webhooks):
    await api.post(DEPLOYMENTS, DEPLOYMENT)
    await register_mutating_webhook(api, webhooks, op("/spec/replicas", 3), rules=rules_for("deployments"))
    changed = await api.patch(f"{DEPLOYMENTS}/d", {"metadata": {"labels": {"x": "y"}}})
    assert (changed["spec"]["replicas"], changed["metadata"]["generation"]) == (3, 2)


async def test_mutating_webhook_cannot_set_status_outside_the_status_subresource(api, webhooks):
    await register_mutating_webhook(
        api, webhooks, op("/status", {"replicas": 9}), rules=rules_for("deployments")
    )
    created = await api.post(DEPLOYMENTS, DEPLOYMENT)
    changed = await api.patch(f"{DEPLOYMENTS}/d", {"metadata": {"labels": {"x": "y"}}})
    assert [(tree.get("status") or {}).get("replicas") for tree in (created, changed)] == [None, None]


async def test_webhook_cannot_change_the_namespace_of_an_object(api, webhooks):
    await register_mutating_webhook(api, webhooks, op("/metadata/namespace", "kube-system"))
    status = await api.post(MAPS, config(), 400)
    assert "does not match the namespace sent on the request" in status["message"]


async def test_webhook_cannot_set_the_uid_of_a_new_object(api, webhooks):
    await register_mutating_webhook(api, webhooks, op("/metadata/uid", "123"))
    assert (await api.post(MAPS, config()))["metadata"]["uid"] != "123"


async def test_mutating_webhook_can_add_a_missing_required_field(api, webhooks):
    account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}
    await api.post("/api/v1/namespaces/default/serviceaccounts", account)
    await register_mutating_webhook(
        api, webhooks, op("/spec/containers/0/name", "c"), rules=rules_for("pods")
    )
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p"},
        "spec": {"containers": [{"image": "x"}]},
    }
    assert (await api.post("/api/v1/namespaces/default/pods", pod))["spec"]["containers"][0]["name"] == "c"


async def test_large_webhook_response_is_read_completely(api, webhooks):
    await register_mutating_webhook(api, webhooks, put("big", "x" * 400_000))
    assert len((await api.post(MAPS, config(a="1")))["data"]["big"]) == 400_000


async def test_webhook_redirects_are_not_followed(api, webhooks):
    async def redirect(_review):
        raise web.HTTPTemporaryRedirect(f"{webhooks.url}/other")

    webhooks.handlers["/other"] = allow
    await register(api, "Validating", "v", webhooks.hook("/v", redirect))
    await api.post(MAPS, config(), 500)
    assert [path for path, _ in webhooks.requests] == ["/v"]


@pytest.mark.parametrize(
    "response",
    [
        {"allowed": True, "warnings": 5},
        {"allowed": True, "patch": 5, "patchType": "JSONPatch"},
        {"allowed": False, "status": "x"},
        {"allowed": "false", "status": 1},
        patch_response(b'[{"op":"replace","path":"","value":{}}]'),
        patch_response(b'[{"op":"replace","path":"/metadata","value":null}]'),
        patch_response(b'[{"op":"replace","path":"/data","value":7}]'),
    ],
)
async def test_error_for_invalid_webhook_response_names_the_webhook(api, webhooks, response):
    await register(api, "Mutating", "m", webhooks.hook("/m", lambda _review: response))
    status = await api.post(MAPS, config(a="1"), 500)
    assert "m.example.com" in status["message"]


async def test_dry_run_in_delete_options_is_passed_to_the_webhook(api, webhooks):
    await api.post(MAPS, config())
    await register(api, "Validating", "v", webhooks.hook("/v", allow))
    await api.delete(f"{MAPS}/c", {"kind": "DeleteOptions", "apiVersion": "v1", "dryRun": ["All"]})
    assert [review["dryRun"] for _, review in webhooks.requests] == [True]


async def test_webhook_with_invalid_match_condition_expression_is_rejected(api, webhooks):
    hook = webhooks.hook("/v", allow, matchConditions=[{"name": "x", "expression": "object.(("}])
    tree = {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "v"},
        "webhooks": [hook],
    }
    status = await api.post(f"{CONFIGS}/validatingwebhookconfigurations", tree, 422)
    assert status["details"]["causes"][0]["field"] == "webhooks[0].matchConditions[0].expression"


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"validations": [{"expression": "object.(("}]}, "spec.validations[0].expression"),
        (
            {"validations": [{"expression": "true", "messageExpression": "nope("}]},
            "spec.validations[0].messageExpression",
        ),
        (
            {
                "variables": [{"name": "v", "expression": "((("}],
                "validations": [{"expression": "variables.v"}],
            },
            "spec.variables[0].expression",
        ),
        (
            {"auditAnnotations": [{"key": "k", "valueExpression": "((("}]},
            "spec.auditAnnotations[0].valueExpression",
        ),
    ],
)
async def test_validating_policy_with_invalid_cel_expression_is_rejected(api, spec, field):
    status = await api.post(f"{CONFIGS}/validatingadmissionpolicies", policy(**spec), 422)
    assert [cause["field"] for cause in status["details"]["causes"]] == [field]


async def test_validating_policy_with_resource_names_applies_only_to_those_objects(api):
    constraints = copy.deepcopy(POLICY["spec"]["matchConstraints"])
    constraints["resourceRules"][0]["resourceNames"] = ["only"]
    only = policy(matchConstraints=constraints, validations=[{"expression": "false"}])
    await bind(api, only, binding("Deny"))
    await api.post(MAPS, config())
    await api.post(MAPS, config("only"), 422)


async def test_failing_admission_policy_variable_causes_an_error_only_when_it_is_used(api):
    variables = [{"name": "bad", "expression": "object.nope.x"}, *POLICY["spec"]["variables"]]
    await bind(api, policy(variables=variables), binding("Deny"))
    await api.post(MAPS, config(a="1"))
    used = {"spec": {"validations": [{"expression": "variables.bad == 1"}]}}
    await api.patch(f"{CONFIGS}/validatingadmissionpolicies/few", msgspec.to_builtins(used))
    await api.post(MAPS, config("d", a="1"), 422)

"""Builders of admission webhook configurations, webhook responses and admission policies."""

from tests.support.apiserver.webhook_server import CONFIGS

MAPS = "/api/v1/namespaces/default/configmaps"


def config(name="c", labels=None, **data):
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "labels": labels or {}},
        "data": data,
    }


def put(key, value):
    """Return a JSON Patch operation that adds a key to a ConfigMap."""
    return {"op": "add", "path": f"/data/{key}", "value": value}


POLICY = {
    "apiVersion": "admissionregistration.k8s.io/v1",
    "kind": "ValidatingAdmissionPolicy",
    "metadata": {"name": "few"},
    "spec": {
        "failurePolicy": "Fail",
        "matchConstraints": {
            "resourceRules": [
                {
                    "operations": ["CREATE", "UPDATE"],
                    "apiGroups": [""],
                    "apiVersions": ["v1"],
                    "resources": ["configmaps"],
                }
            ]
        },
        "variables": [{"name": "count", "expression": "size(object.data)"}],
        "validations": [
            {
                "expression": "variables.count <= 1",
                "messageExpression": "'too many: ' + string(variables.count)",
            }
        ],
    },
}


def binding(*actions, **more):
    return {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": "b"},
        "spec": {"policyName": "few", "validationActions": list(actions), **more},
    }


async def bind(api, policy, bound):
    """Create a ValidatingAdmissionPolicy and its binding."""
    await api.post(f"{CONFIGS}/validatingadmissionpolicies", policy)
    await api.post(f"{CONFIGS}/validatingadmissionpolicybindings", bound)

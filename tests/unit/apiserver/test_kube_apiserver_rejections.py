"""Tests of requests that kube-apiserver 1.34 was observed to reject.

Each test checks which field the error names.
"""

import pytest

APPS = "/apis/apps/v1/namespaces/default"
CLAIMS = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
WORKLOAD = {
    "selector": {"matchLabels": {"a": "b"}},
    "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
}


def claim_spec(**exactly):
    return {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "npu", **exactly}}]}}


def has_cause_for_field(status, field):
    return any(cause["field"].endswith(field) for cause in status["details"]["causes"])


async def test_invalid_spec_of_built_in_kinds_is_rejected_with_an_error_that_names_the_field(api):
    referring = {"$ref": "a", "x-kubernetes-validations": [{"rule": "true"}]}
    for path, spec, field in (
        (CLAIMS, claim_spec(selectors=[{"cel": {"expression": "device.drivers == 'a'"}}]), "expression"),
        (CLAIMS, claim_spec(selectors=[{"cel": {"expression": "device.driver"}}]), "expression"),
        (CLAIMS, claim_spec(tolerations=[{"key": "a b"}]), "key"),
        (f"{APPS}/statefulsets", {"volumeClaimTemplates": [{}]}, "[0].spec.accessModes"),
        (
            f"{APPS}/daemonsets",
            {"updateStrategy": {"rollingUpdate": {"maxUnavailable": "200%"}}},
            "maxUnavailable",
        ),
        ("/api/v1/persistentvolumes", {"nodeAffinity": {}}, "nodeAffinity.required"),
        ("/api/v1/persistentvolumes", {"storageClassName": "a b"}, "storageClassName"),
        (DEFINITIONS, {"versions": [{"deprecationWarning": "old"}]}, "deprecationWarning"),
        (DEFINITIONS, {"versions": [{"schema": {"openAPIV3Schema": referring}}]}, "$ref"),
        (
            DEFINITIONS,
            {"conversion": {"strategy": "Webhook", "webhook": {"clientConfig": {"url": "http://a"}}}},
            "url",
        ),
    ):
        assert has_cause_for_field(
            await api.post(path, {"metadata": {"name": "a"}, "spec": spec}, 422), field
        ), field


@pytest.mark.parametrize(
    ("path", "spec", "status", "field"),
    [
        (f"{APPS}/deployments", WORKLOAD, {"replicas": -1}, "replicas"),
        (CLAIMS, claim_spec(), {"reservedFor": [{"resource": "pods", "name": "a"}]}, "uid"),
        (CLAIMS, claim_spec(), {"allocation": {"nodeSelector": {}}}, "nodeSelectorTerms"),
    ],
)
async def test_invalid_status_is_rejected_and_the_error_names_the_field(api, path, spec, status, field):
    await api.post(path, {"metadata": {"name": "a"}, "spec": spec})
    assert has_cause_for_field(await api.patch(f"{path}/a/status", {"status": status}, 422), field)

"""Requests that kube-apiserver 1.34 was seen to refuse, and the field that is to blame."""

import pytest

APPS = "/apis/apps/v1/namespaces/default"
CLAIMS = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
WORKLOAD = {
    "selector": {"matchLabels": {"a": "b"}},
    "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
}


def asking(**exactly):
    return {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "npu", **exactly}}]}}


def blames(answer, field):
    return any(cause["field"].endswith(field) for cause in answer["details"]["causes"])


async def test_specs(api):
    referring = {"$ref": "a", "x-kubernetes-validations": [{"rule": "true"}]}
    for path, spec, field in (
        (CLAIMS, asking(selectors=[{"cel": {"expression": "device.drivers == 'a'"}}]), "expression"),
        (CLAIMS, asking(selectors=[{"cel": {"expression": "device.driver"}}]), "expression"),
        (CLAIMS, asking(tolerations=[{"key": "a b"}]), "key"),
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
        assert blames(await api.post(path, {"metadata": {"name": "a"}, "spec": spec}, 422), field), field


@pytest.mark.parametrize(
    ("path", "spec", "status", "field"),
    [
        (f"{APPS}/deployments", WORKLOAD, {"replicas": -1}, "replicas"),
        (CLAIMS, asking(), {"reservedFor": [{"resource": "pods", "name": "a"}]}, "uid"),
        (CLAIMS, asking(), {"allocation": {"nodeSelector": {}}}, "nodeSelectorTerms"),
    ],
)
async def test_status(api, path, spec, status, field):
    await api.post(path, {"metadata": {"name": "a"}, "spec": spec})
    assert blames(await api.patch(f"{path}/a/status", {"status": status}, 422), field)

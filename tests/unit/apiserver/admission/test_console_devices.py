"""Tests that a confined namespace needs an administrator's permission to use a node's console."""

import pytest

NAMESPACE = "/api/v1/namespaces/default"
CLAIMS = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims"


async def confine(api, allowed=None):
    metadata = {
        "labels": {"pod-security.kubernetes.io/enforce": "baseline"},
        "annotations": {"edgekube.io/console-devices": allowed},
    }
    await api.patch(NAMESPACE, {"metadata": metadata})


def pod(kind, field="containers"):
    container = {"name": "kiosk", "image": "kiosk", "resources": {"limits": {f"edgekube.io/{kind}": "1"}}}
    spec = {"nodeName": "pi", "containers": [{"name": "main", "image": "app"}], field: [container]}
    return {"metadata": {"generateName": "p"}, "spec": spec}


def claim(**request):
    return {"metadata": {"name": "keys"}, "spec": {"devices": {"requests": [{"name": "r", **request}]}}}


@pytest.mark.parametrize("field", ["containers", "initContainers"])
@pytest.mark.parametrize(("kind", "other"), [("input", "display"), ("display", "input")])
async def test_pod_in_confined_namespace_needs_the_annotation_for_its_kind(api, kind, other, field):
    pods = f"{NAMESPACE}/pods"
    await api.post(f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
    await api.post(pods, pod(kind, field))
    for allowed in (None, other):
        await confine(api, allowed)
        assert f"console-devices={kind}" in (await api.post(pods, pod(kind, field), 403))["message"]
    await api.post(pods, pod("gpio", field))
    await confine(api, "display, input")
    await api.post(pods, pod(kind, field))


@pytest.mark.parametrize(
    "request_",
    [
        {"exactly": {"deviceClassName": "input.edgekube.io"}},
        {"firstAvailable": [{"name": "a", "deviceClassName": "input.edgekube.io"}]},
    ],
)
async def test_claim_in_confined_namespace_needs_the_annotation(api, request_):
    await confine(api)
    assert "console" in (await api.post(CLAIMS, claim(**request_), 403))["message"]
    await confine(api, "input")
    await api.post(CLAIMS, claim(**request_))


async def test_device_from_another_class_cannot_be_reserved_but_can_always_be_released(api):
    async def reserve(*uids, code=200):
        result = {"request": "r", "driver": "edgekube.io", "pool": "pi", "device": "input"}
        pods = [{"resource": "pods", "name": uid, "uid": uid} for uid in uids]
        status = {"allocation": {"devices": {"results": [result]}}, "reservedFor": pods}
        return await api.patch(f"{CLAIMS}/keys/status", {"status": status}, code=code)

    await confine(api)
    await api.post(CLAIMS, claim(exactly={"deviceClassName": "everything"}))
    assert "console" in (await reserve("a", code=403))["message"]
    await confine(api, "input")
    await reserve("a", "b")
    await confine(api)
    await reserve("a", "b", "c", code=403)
    await reserve("a")

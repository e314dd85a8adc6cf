"""Requests that Kubernetes accepts although they look wrong, and that its clients therefore send."""

import pytest

PODS, MAPS = (f"/api/v1/namespaces/default/{plural}" for plural in ("pods", "configmaps"))
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
STRATEGIC = "strategic-merge-patch+json"


@pytest.fixture
async def web(api, pod):
    template = {"metadata": {"labels": {"app": "web"}}, "spec": pod("web")["spec"]}
    spec = {"selector": {"matchLabels": {"app": "web"}}, "template": template}
    return await api.post(DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": spec})


async def test_a_status_comes_with_the_empty_spec_of_a_go_struct(api, web):
    empty = {"spec": {"selector": None, "template": {"spec": {"containers": None}}}}
    found = await api.patch(f"{DEPLOYMENTS}/web/status", {**empty, "status": {"replicas": 3}}, kind=STRATEGIC)
    assert (found["spec"], found["status"]["replicas"]) == (web["spec"], 3)
    await api.put(f"{DEPLOYMENTS}/web/status", {**empty, "status": {"replicas": 4}})
    await api.patch(f"{DEPLOYMENTS}/web", empty, 422, kind=STRATEGIC)


async def test_ansible_scales_by_a_patch_that_names_the_scaled_kind(api, web):
    body = {
        "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"replicas": 5},
    }
    assert (await api.patch(f"{DEPLOYMENTS}/web/scale", body, kind=STRATEGIC))["kind"] == "Scale"
    assert (await api.get(f"{DEPLOYMENTS}/web"))["spec"]["replicas"] == 5


async def test_replaced_tolerations_get_the_default_ones_again(api, account, pod):
    made = await api.post(PODS, pod("p"))
    mine = {"key": "mine", "operator": "Exists"}
    found = await api.patch(f"{PODS}/p", {"spec": {"tolerations": [mine]}})
    assert found["spec"]["tolerations"] == [mine, *made["spec"]["tolerations"]]
    await api.patch(f"{PODS}/p", {"spec": {"tolerations": []}}, 422)


@pytest.mark.parametrize(("version", "code"), [("0", 201), ("none", 201), ("7", 400)])
async def test_a_new_object_may_have_a_resource_version_that_means_none(api, version, code):
    found = await api.post(MAPS, {"metadata": {"name": "c", "resourceVersion": version}}, code)
    assert found["metadata"].get("resourceVersion") != version

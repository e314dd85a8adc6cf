"""Tests who may write the annotations with which the server updates pods."""

import pytest

from edgekube.api.edge.pod_config import SERVER_ONLY
from edgekube.api.edge.pod_rollouts import (
    DOWNLOADS_FOR_ANNOTATION,
    IN_PLACE_ANNOTATION,
    REPLACES_ANNOTATION,
    SKIP_QUOTAS_ANNOTATION,
    UPDATE_ANNOTATION,
)
from edgekube.apiserver.base.user import User

PODS = "/api/v1/namespaces/default/pods"
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"
TENANT = User("tenant", ("system:authenticated",))
POD = {"metadata": {"name": "app"}, "spec": {"containers": [{"name": "main", "image": "app:1"}]}}


@pytest.fixture(autouse=True)
async def service_account(api):
    await api.post("/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})


def annotated(pod, annotations):
    return {**pod, "metadata": {**pod["metadata"], "annotations": annotations}}


async def make_tenant_admin(api):
    role = {"kind": "ClusterRole", "name": "cluster-admin", "apiGroup": "rbac.authorization.k8s.io"}
    subjects = [{"kind": "User", "name": "tenant"}]
    await api.post(BINDINGS, {"metadata": {"name": "tenant"}, "roleRef": role, "subjects": subjects})
    # A list request waits until the cache contains the binding.
    await api.get(BINDINGS)


@pytest.mark.parametrize("name", [UPDATE_ANNOTATION, REPLACES_ANNOTATION, IN_PLACE_ANNOTATION, *SERVER_ONLY])
async def test_owner_of_a_namespace_can_keep_or_remove_an_annotation_but_not_set_it(api, name):
    await make_tenant_admin(api)
    refusals = [await api.post(PODS, annotated(POD, {name: "forged"}), user=TENANT, code=403)]
    pod = await api.post(PODS, POD, user=TENANT)
    pod = await api.put(f"{PODS}/app", annotated(pod, {name: "{}"}))
    refusals += [
        await api.put(f"{PODS}/{path}", annotated(pod, {name: "forged"}), user=TENANT, code=403)
        for path in ("app", "app/status")
    ]
    binding = annotated({"metadata": {"name": "app"}, "target": {"name": "pi1"}}, {name: "forged"})
    refusals += [
        await api.post(path, binding, user=TENANT, code=403)
        for path in (f"{PODS}/app/binding", "/api/v1/namespaces/default/bindings")
    ]
    assert all(f"metadata.annotations[{name}]" in refusal["message"] for refusal in refusals)
    pod = await api.put(f"{PODS}/app", annotated(pod, {name: "{}", "other": "yes"}), user=TENANT)
    await api.put(f"{PODS}/app", annotated(pod, {}), user=TENANT)


async def test_controller_cannot_copy_an_update_from_a_template(api):
    for name in (UPDATE_ANNOTATION, IN_PLACE_ANNOTATION):
        assert name in (await api.post(PODS, annotated(POD, {name: "{}"}), code=403))["message"]
    await api.post(PODS, annotated(POD, {REPLACES_ANNOTATION: "{}"}))


@pytest.mark.parametrize("name", [*SERVER_ONLY, DOWNLOADS_FOR_ANNOTATION, SKIP_QUOTAS_ANNOTATION])
async def test_template_cannot_have_an_annotation_that_controllers_add_to_pods(api, name):
    path = "/api/v1/namespaces/default/podtemplates"
    forged = {"metadata": {"name": "app"}, "template": annotated(POD, {name: "{}"})}
    assert "only the server" in (await api.post(path, forged, code=422))["message"]
    await api.post(path, {**forged, "template": POD})


async def test_owner_of_a_namespace_cannot_evade_a_quota_with_a_download_pod(api):
    await make_tenant_admin(api)
    download = annotated(POD, {DOWNLOADS_FOR_ANNOTATION: "Deployment/app"})
    refusals = [await api.post(PODS, download, user=TENANT, code=403)]
    pod = await api.post(PODS, download)
    refusals += [
        await api.put(f"{PODS}/{path}", annotated(pod, {}), user=TENANT, code=403)
        for path in ("app", "app/status")
    ]
    refusals.append(await api.put(f"{PODS}/app/resize", pod, user=TENANT, code=403))
    assert all(DOWNLOADS_FOR_ANNOTATION in refusal["message"] for refusal in refusals)
    await api.put(f"{PODS}/app", annotated(pod, {**pod["metadata"]["annotations"], "a": "b"}), user=TENANT)


async def test_only_a_dry_run_can_skip_the_quotas(api):
    quotas = "/api/v1/namespaces/default/resourcequotas"
    hard = {"hard": {"pods": "0"}}
    quota = await api.post(quotas, {"metadata": {"name": "none"}, "spec": hard})
    await api.put(f"{quotas}/none/status", quota | {"status": hard | {"used": {"pods": "0"}}})
    preview = annotated(POD, {SKIP_QUOTAS_ANNOTATION: "true"})
    await api.post(f"{PODS}?dryRun=All", preview)
    for path, pod in ((PODS, preview), (f"{PODS}?dryRun=All", POD)):
        assert "exceeded quota" in (await api.post(path, pod, code=403))["message"]

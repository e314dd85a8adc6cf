"""Tests of immediate deletion, graceful deletion and finalizers."""

import copy
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.api.errors import Invalid
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.registry.deletion import DeleteOptions, options_from, plan

NOW = datetime(2026, 1, 1, tzinfo=UTC)
NS = "/api/v1/namespaces/default"


def bound_pod(**meta):
    return {"metadata": {"name": "p", **meta}, "spec": {"nodeName": "n", "terminationGracePeriodSeconds": 30}}


def test_object_without_finalizers_is_deleted_immediately():
    assert plan(DEPLOYMENTS, {"metadata": {"name": "d"}}, DeleteOptions(), NOW).remove


@pytest.mark.parametrize(
    ("propagation", "finalizers"), [("Foreground", ["foregroundDeletion"]), ("Orphan", ["orphan"])]
)
def test_foreground_and_orphan_deletion_add_a_finalizer(propagation, finalizers):
    obj = {"metadata": {"name": "d", "generation": 2}}
    before = copy.deepcopy(obj)
    deletion = plan(DEPLOYMENTS, obj, DeleteOptions(propagation=propagation), NOW)
    assert not deletion.remove
    meta = deletion.marked["metadata"]
    assert meta["finalizers"] == finalizers
    assert meta["deletionTimestamp"] == "2026-01-01T00:00:00Z"
    assert meta["deletionGracePeriodSeconds"] == 0
    assert meta["generation"] == 3
    assert obj == before


def test_background_deletion_removes_the_foreground_finalizer():
    obj = {"metadata": {"name": "d", "finalizers": ["foregroundDeletion"], "deletionTimestamp": "x"}}
    assert plan(DEPLOYMENTS, obj, DeleteOptions(propagation="Background"), NOW).remove


def test_grace_period_of_a_terminating_pod_can_only_be_shortened():
    marked = plan(PODS, bound_pod(), DeleteOptions(), NOW).marked
    assert marked["metadata"]["deletionTimestamp"] == "2026-01-01T00:00:30Z"
    assert marked["metadata"]["deletionGracePeriodSeconds"] == 30
    later = NOW + timedelta(seconds=2)
    assert plan(PODS, marked, DeleteOptions(), later).marked is None
    assert plan(PODS, marked, DeleteOptions(grace=60), later).marked is None
    sooner = plan(PODS, marked, DeleteOptions(grace=5), later).marked
    assert sooner["metadata"]["deletionTimestamp"] == "2026-01-01T00:00:05Z"
    assert plan(PODS, sooner, DeleteOptions(grace=0), later).remove


def test_unscheduled_or_finished_pod_is_deleted_immediately():
    waiting = bound_pod()
    del waiting["spec"]["nodeName"]
    assert plan(PODS, waiting, DeleteOptions(), NOW).remove
    ended = bound_pod() | {"status": {"phase": "Succeeded"}}
    assert plan(PODS, ended, DeleteOptions(), NOW).remove


def test_finalizer_keeps_a_pod_even_with_zero_grace_period():
    deletion = plan(PODS, bound_pod(finalizers=["x"]), DeleteOptions(grace=0), NOW)
    assert not deletion.remove
    assert deletion.marked["metadata"]["deletionGracePeriodSeconds"] == 0


def test_delete_options_are_read_from_body_and_query():
    assert options_from({}, {"gracePeriodSeconds": "3", "propagationPolicy": "Orphan"}) == DeleteOptions(
        grace=3, propagation="Orphan"
    )
    assert options_from({"gracePeriodSeconds": 1}, {"gracePeriodSeconds": "3"}).grace == 1
    assert options_from({"gracePeriodSeconds": -1}, {}).grace == 1, (
        "only a grace period of 0 may delete a pod without waiting for its kubelet"
    )
    assert options_from({"orphanDependents": True}, {}).propagation == "Orphan"
    with pytest.raises(Invalid):
        options_from({"propagationPolicy": "Sideways"}, {})


async def test_delete_returns_a_status_for_config_maps_and_the_object_for_pods(api, config_map, pod, account):
    created = await api.post(f"{NS}/configmaps", config_map("a"))
    status = await api.delete(f"{NS}/configmaps/a")
    assert status["status"] == "Success"
    assert status["details"] == {"name": "a", "kind": "configmaps", "uid": created["metadata"]["uid"]}
    await api.delete(f"{NS}/configmaps/a", code=404)
    await api.post(f"{NS}/pods", pod("p"))
    assert (await api.delete(f"{NS}/pods/p"))["kind"] == "Pod"
    await api.get(f"{NS}/pods/p", code=404)


async def test_delete_checks_uid_and_resource_version_preconditions(api, config_map):
    created = await api.post(f"{NS}/configmaps", config_map("a"))
    status = await api.delete(f"{NS}/configmaps/a", {"preconditions": {"uid": "other"}}, code=409)
    assert "UID in precondition: other" in status["message"]
    await api.delete(f"{NS}/configmaps/a", {"preconditions": {"resourceVersion": "1"}}, code=409)
    await api.delete(f"{NS}/configmaps/a", {"preconditions": {"uid": created["metadata"]["uid"]}})


async def test_terminating_object_is_deleted_when_its_last_finalizer_is_removed(api, config_map):
    body = config_map("a")
    body["metadata"]["finalizers"] = ["x.example/y"]
    await api.post(f"{NS}/configmaps", body)
    marked = await api.delete(f"{NS}/configmaps/a")
    assert marked["metadata"]["deletionTimestamp"]
    await api.get(f"{NS}/configmaps/a")
    await api.patch(f"{NS}/configmaps/a", {"metadata": {"finalizers": None}})
    await api.get(f"{NS}/configmaps/a", code=404)


async def test_scheduled_pod_remains_until_deleted_with_zero_grace_period(api, pod, account):
    await api.post(f"{NS}/pods", pod("p", nodeName="n"))
    marked = await api.delete(f"{NS}/pods/p")
    assert marked["metadata"]["deletionGracePeriodSeconds"] == 30
    await api.patch(f"{NS}/pods/p/status", {"status": {"phase": "Running"}})
    await api.get(f"{NS}/pods/p")
    await api.delete(f"{NS}/pods/p", {"gracePeriodSeconds": 0})
    await api.get(f"{NS}/pods/p", code=404)


async def test_terminating_namespace_is_removed_only_through_the_finalize_subresource(api, config_map):
    await api.post("/api/v1/namespaces", {"metadata": {"name": "x"}})
    marked = await api.delete("/api/v1/namespaces/x")
    assert marked["status"]["phase"] == "Terminating"
    assert marked["spec"]["finalizers"] == ["kubernetes"]
    status = await api.post("/api/v1/namespaces/x/configmaps", config_map("a"), code=403)
    assert "because it is being terminated" in status["message"]
    assert status["details"]["causes"][0]["reason"] == "NamespaceTerminating"
    marked["spec"] = {}
    updated = await api.put("/api/v1/namespaces/x", marked)
    assert updated["spec"]["finalizers"] == ["kubernetes"]
    updated["spec"] = {}
    await api.put("/api/v1/namespaces/x/finalize", updated)
    await api.get("/api/v1/namespaces/x", code=404)


async def test_kube_system_namespace_cannot_be_deleted(api):
    status = await api.delete("/api/v1/namespaces/kube-system", code=403)
    assert status["message"] == 'namespaces "kube-system" is forbidden: this namespace may not be deleted'


async def test_delete_collection_deletes_only_objects_that_match_the_selector(api, config_map):
    for name in ("a", "b", "c"):
        body = config_map(name)
        body["metadata"]["labels"] = {"keep": "yes" if name == "c" else "no"}
        await api.post(f"{NS}/configmaps", body)
    deleted = await api.delete(f"{NS}/configmaps?labelSelector=keep=no")
    assert [item["metadata"]["name"] for item in deleted["items"]] == ["a", "b"]
    remaining = await api.get(f"{NS}/configmaps")
    assert [item["metadata"]["name"] for item in remaining["items"]] == ["c"]


async def test_delete_with_both_propagation_policy_and_orphan_dependents_is_rejected(api, config_map):
    await api.post("/api/v1/namespaces/default/configmaps", config_map("a"))
    both = {"propagationPolicy": "Foreground", "orphanDependents": True}
    status = await api.delete("/api/v1/namespaces/default/configmaps/a", both, code=422)
    assert "orphanDependents and deletionPropagation cannot be both set" in status["message"]


@pytest.mark.parametrize(
    ("options", "finalizers", "warned"),
    [
        ({}, ["orphan"], True),
        ({"propagationPolicy": "Orphan"}, ["orphan"], False),
        ({"propagationPolicy": "Foreground"}, ["foregroundDeletion"], False),
    ],
)
async def test_deleting_a_job_orphans_its_pods_by_default_with_a_warning(api, options, finalizers, warned):
    pod = {"restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]}
    path = "/apis/batch/v1/namespaces/default/jobs"
    await api.post(path, {"metadata": {"name": "sum"}, "spec": {"template": {"spec": pod}}})
    response = await api.send("DELETE", f"{path}/sum", options)
    warnings = [value for name, value in response.headers if name == "Warning"]
    assert any("child pods are preserved by default" in warning for warning in warnings) is warned
    assert (await api.get(f"{path}/sum"))["metadata"]["finalizers"] == finalizers


async def test_delete_with_a_body_other_than_delete_options_is_rejected(api, config_map):
    await api.post(f"{NS}/configmaps", config_map("a"))
    status = await api.delete(f"{NS}/configmaps/a", config_map("a"), code=400)
    assert status["message"] == "the body of a delete request must be DeleteOptions, got ConfigMap"


async def test_create_and_delete_collection_without_a_namespace_return_405(api, config_map):
    await api.post("/api/v1/configmaps", config_map("a"), code=405)
    await api.delete("/api/v1/configmaps", code=405)


async def test_pod_with_huge_grace_period_can_be_deleted(api, account, pod):
    pods = "/api/v1/namespaces/default/pods"
    await api.post(pods, pod("slow", nodeName="one", terminationGracePeriodSeconds=2**62))
    assert (await api.delete(f"{pods}/slow"))["metadata"]["deletionTimestamp"]

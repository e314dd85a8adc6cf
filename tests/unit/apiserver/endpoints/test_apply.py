"""Tests of server-side apply: field ownership, conflicts and the effect of ordinary writes."""

import json

import pytest

MAPS = "/api/v1/namespaces/default/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
MEDIA = "application/apply-patch+yaml"


def config(name="c", **data):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}


async def apply(api, path, tree, manager="me", code=200, **query):
    text = "&".join(f"{k}={v}" for k, v in {"fieldManager": manager, **query}.items())
    return await api.call(
        "PATCH", f"{path}/{tree['metadata']['name']}?{text}", tree, code=code, content_type=MEDIA
    )


def owners(obj):
    return {
        (entry["manager"], entry["operation"], entry.get("subresource", "")): entry["fieldsV1"]
        for entry in obj["metadata"].get("managedFields", ())
    }


async def test_server_side_apply_creates_the_object_and_is_idempotent_and_removes_omitted_fields(api):
    created = await apply(api, MAPS, config(a="1", b="2"), code=201)
    assert owners(created) == {("me", "Apply", ""): {"f:data": {"f:a": {}, "f:b": {}}}}
    again = await apply(api, MAPS, config(a="1", b="2"))
    assert again["metadata"]["resourceVersion"] == created["metadata"]["resourceVersion"]
    less = await apply(api, MAPS, config(a="1"))
    assert less["data"] == {"a": "1"}


async def test_server_side_apply_conflict_names_manager_and_field_and_can_be_forced(api):
    await api.post(f"{MAPS}?fieldManager=editor", config(a="1", b="2"))
    status = await apply(api, MAPS, config(a="2", b="2"), code=409)
    cause = status["details"]["causes"][0]
    assert (cause["reason"], cause["field"]) == ("FieldManagerConflict", ".data.a")
    assert cause["message"] == 'conflict with "editor" using v1'
    assert status["message"].startswith('Apply failed with 1 conflict: conflict with "editor" using v1')
    forced = await apply(api, MAPS, config(a="2", b="2"), force="true")
    assert owners(forced)["me", "Apply", ""] == {"f:data": {"f:a": {}, "f:b": {}}}
    assert owners(forced)["editor", "Update", ""] == {"f:data": {".": {}, "f:b": {}}}
    both = await apply(api, MAPS, config(a="2"))
    assert both["data"] == {"a": "2", "b": "2"}


@pytest.mark.parametrize(
    ("query", "overrides", "code", "text"),
    [
        ({"manager": ""}, {}, 422, "fieldManager: Required value: is required for apply patch"),
        ({}, {"metadata": {"name": "c", "managedFields": [{}]}}, 400, "metadata.managedFields must be nil"),
        ({}, {"kind": "Secret"}, 400, "cannot be handled as a ConfigMap"),
        (
            {},
            {"dta": {}},
            400,
            (
                "failed to create typed patch object (default/c; v1, "
                "Kind=ConfigMap): .dta: field not declared in schema"
            ),
        ),
        ({"manager": "x" * 129}, {}, 422, "fieldManager"),
    ],
)
async def test_invalid_server_side_apply_request_is_rejected(api, query, overrides, code, text):
    status = await apply(api, MAPS, {**config(a="1"), **overrides}, code=code, **query)
    assert text in status["message"]


async def test_force_option_is_rejected_for_patches_other_than_apply(api):
    await api.post(MAPS, config(a="1"))
    status = await api.patch(f"{MAPS}/c?force=true", {"data": {}}, 422)
    assert "may not be specified for non-apply patch" in status["message"]


async def test_server_side_apply_honors_dry_run_and_resource_version(api):
    await apply(api, MAPS, config(a="1"), code=201, dryRun="All")
    await api.get(f"{MAPS}/c", 404)
    created = await apply(api, MAPS, config(a="1"), code=201)
    stale = config(a="2")
    stale["metadata"]["resourceVersion"] = "1"
    await apply(api, MAPS, stale, code=409)
    stale["metadata"]["resourceVersion"] = created["metadata"]["resourceVersion"]
    await apply(api, MAPS, stale)


def deployment(**spec):
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template, **spec},
    }


async def test_server_side_apply_conflicts_with_a_replica_count_written_through_the_scale_subresource(api):
    await apply(api, DEPLOYMENTS, deployment(replicas=1), code=201)
    await api.patch(f"{DEPLOYMENTS}/web/scale?fieldManager=hpa", {"spec": {"replicas": 5}})
    status = await apply(api, DEPLOYMENTS, deployment(replicas=1), code=409)
    assert 'conflict with "hpa" with subresource "scale" using apps/v1' in status["message"]
    result = await apply(api, DEPLOYMENTS, deployment())
    assert result["spec"]["replicas"] == 5


async def test_apply_removes_omitted_container_including_its_defaulted_fields(api):
    tree = deployment()
    tree["spec"]["template"]["spec"]["containers"].append(
        {"name": "side", "image": "y:1", "ports": [{"containerPort": 80}]}
    )
    created = await apply(api, DEPLOYMENTS, tree, code=201)
    assert created["spec"]["template"]["spec"]["containers"][1]["ports"] == [
        {"containerPort": 80, "protocol": "TCP"}
    ]
    result = await apply(api, DEPLOYMENTS, deployment())
    assert [c["name"] for c in result["spec"]["template"]["spec"]["containers"]] == ["c"]


async def test_apply_removes_omitted_container_even_if_another_manager_changed_its_image(api):
    """kube-apiserver behaves the same after `kubectl set image`."""
    tree = deployment()
    tree["spec"]["template"]["spec"]["containers"].append({"name": "side", "image": "y:1"})
    await apply(api, DEPLOYMENTS, tree, code=201)
    tree["spec"]["template"]["spec"]["containers"][1]["image"] = "y:2"
    await api.patch(f"{DEPLOYMENTS}/web?fieldManager=kubectl-set", tree)
    result = await apply(api, DEPLOYMENTS, deployment())
    assert [each["name"] for each in result["spec"]["template"]["spec"]["containers"]] == ["c"]


@pytest.mark.parametrize(("manager", "recorded"), [("kubectl", {"a": "1", "b": "2"}), ("other", {"a": "1"})])
async def test_only_an_apply_by_kubectl_updates_the_last_applied_annotation(api, manager, recorded):
    annotation = "kubectl.kubernetes.io/last-applied-configuration"
    tree = config(a="1")
    tree["metadata"]["annotations"] = {annotation: json.dumps(tree)}
    await api.post(f"{MAPS}?fieldManager=kubectl-client-side-apply", tree)
    changed = await apply(api, MAPS, config(a="1", b="2"), manager=manager)
    assert json.loads(changed["metadata"]["annotations"][annotation])["data"] == recorded


async def test_status_fields_are_owned_through_the_status_subresource(api):
    await apply(api, DEPLOYMENTS, {**deployment(replicas=1), "status": {"replicas": 9}}, code=201)
    changed = await api.patch(f"{DEPLOYMENTS}/web/status?fieldManager=ctl", {"status": {"replicas": 1}})
    assert owners(changed)["ctl", "Update", "status"] == {"f:status": {"f:replicas": {}}}
    assert "f:status" not in owners(changed)["me", "Apply", ""]
    tree = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "status": {"readyReplicas": 1},
    }
    path = f"{DEPLOYMENTS}/web/status?fieldManager=other"
    applied = await api.call("PATCH", path, tree, code=200, content_type=MEDIA)
    assert (applied["status"]["readyReplicas"], applied["spec"]["replicas"]) == (1, 1)
    assert owners(applied)["other", "Apply", "status"] == {"f:status": {"f:readyReplicas": {}}}


async def test_invalid_managed_fields_in_an_update_are_ignored_but_a_single_empty_entry_clears_them(api):
    created = await apply(api, MAPS, config(a="1"), code=201)
    created["metadata"]["managedFields"] = [{"manager": "x", "operation": "Nonsense"}]
    updated = await api.put(f"{MAPS}/c", {**created, "data": {"a": "1", "b": "2"}})
    assert ("me", "Apply", "") in owners(updated)
    bare = await api.patch(f"{MAPS}/c", {"metadata": {"managedFields": [{}]}})
    assert "managedFields" not in bare["metadata"]


async def test_default_field_manager_is_taken_from_the_user_agent(api):
    created = await api.post(MAPS, config(a="1"), user_agent="kubectl/v1.37 (linux/arm64)")
    assert ("kubectl", "Update", "") in owners(created)
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "l"}, "spec": {}}
    created_lease = await api.post("/apis/coordination.k8s.io/v1/namespaces/default/leases", lease)
    assert "managedFields" not in created_lease["metadata"]


async def test_update_does_not_restart_field_tracking_after_managed_fields_are_cleared(api):
    await apply(api, MAPS, config(a="1"), code=201)
    await api.patch(f"{MAPS}/c", {"metadata": {"managedFields": [{}]}})
    changed = await api.patch(f"{MAPS}/c", {"data": {"b": "2"}})
    assert "managedFields" not in changed["metadata"]
    status = await apply(api, MAPS, config(a="2"), code=409)
    assert 'conflict with "before-first-apply" using v1: .data.a' in status["message"]


async def test_kubectl_server_side_apply_takes_over_fields_from_client_side_apply(api):
    tree = config(a="1", b="1")
    last_applied = '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"c"},"data":{"a":"1","b":"1"}}'
    tree["metadata"]["annotations"] = {"kubectl.kubernetes.io/last-applied-configuration": last_applied}
    await api.post(f"{MAPS}?fieldManager=kubectl-client-side-apply", tree)
    await apply(api, MAPS, config(a="2"), manager="somebody", code=409)
    changed = await apply(api, MAPS, config(a="2"), manager="kubectl")
    assert changed["data"]["a"] == "2"
    await api.patch(f"{MAPS}/c?fieldManager=editor", {"data": {"b": "edited"}})
    await apply(api, MAPS, config(a="2", b="3"), manager="kubectl", code=409)


async def test_server_side_apply_records_no_managed_fields_for_a_lease(api):
    leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
    tree = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "l"},
        "spec": {"holderIdentity": "a"},
    }
    await apply(api, leases, tree, code=201)
    await api.patch(f"{leases}/l", {"spec": {"holderIdentity": "b"}})
    again = await apply(api, leases, tree)
    assert again["spec"]["holderIdentity"] == "a"
    assert "managedFields" not in again["metadata"]


async def test_malformed_managed_fields_are_dropped_on_create(api):
    tree = config(a="1")
    tree["metadata"]["managedFields"] = [
        {
            "manager": "x",
            "operation": "Update",
            "apiVersion": "v1",
            "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": 5},
        }
    ]
    created = await api.post(MAPS, tree)
    assert all(entry["manager"] != "x" for entry in created["metadata"]["managedFields"])

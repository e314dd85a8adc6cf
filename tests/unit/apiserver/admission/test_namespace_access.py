"""Tests that a role in one namespace gives no control over anything outside of it."""

import pytest

from edgekube.apiserver.base.user import User

RBAC = "/apis/rbac.authorization.k8s.io/v1"
BINDINGS = f"{RBAC}/namespaces/default/rolebindings"
NAMESPACE = "/api/v1/namespaces/default"
ANN = {"kind": "ServiceAccount", "namespace": "edgekube-users", "name": "ann"}
JOE = {"kind": "User", "name": "joe"}
ROBOT = {"kind": "ServiceAccount", "namespace": "default", "name": "robot"}


def binding(subject, role="edit"):
    return {
        "metadata": {"generateName": "b"},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [subject],
    }


def level(name):
    return {"metadata": {"name": "default", "labels": {"pod-security.kubernetes.io/enforce": name}}}


async def warnings(api, path, body, method="POST"):
    response = await api.send(method, path, body)
    assert response.code < 300, response.body
    return " ".join(value for name, value in response.headers if name == "Warning")


async def test_edgekube_user_runs_pods_only_while_the_namespace_has_a_level(api):
    assert "root access" in (await api.post(BINDINGS, binding(ANN), 403))["message"]
    assert not await warnings(api, BINDINGS, binding(ANN, "view"))
    assert not await warnings(api, BINDINGS, binding(ROBOT))
    assert "allows privileged pods" in await warnings(api, BINDINGS, binding(JOE))
    await api.patch(NAMESPACE, level("baseline"))
    assert not await warnings(api, BINDINGS, binding(ANN, "admin"))
    assert "root access" in (await api.patch(NAMESPACE, level(None), 403))["message"]
    assert "allows privileged pods" in await warnings(api, NAMESPACE, level("privileged"), "PUT")


@pytest.mark.usefixtures("account")
async def test_privileges_that_the_level_does_not_remove_cause_warnings(api, pod):
    await api.post(f"{NAMESPACE}/pods", pod("old", hostPID=True))
    await api.patch(NAMESPACE, level("restricted"))
    spec = {"hostPath": {"path": "/etc"}, "capacity": {"storage": "1"}, "accessModes": ["ReadWriteOnce"]}
    await api.post("/api/v1/persistentvolumes", {"metadata": {"name": "v"}, "spec": spec})
    assert not await warnings(api, f"{RBAC}/clusterrolebindings", binding(ROBOT))
    found = await warnings(api, BINDINGS, binding(ANN, "cluster-admin"))
    for text in (
        "its pod old",
        "the node's /etc",
        "the ClusterRoleBinding b",
        "change its Pod Security level",
    ):
        assert text in found
    assert "get this role" in await warnings(api, f"{RBAC}/clusterrolebindings", binding(ROBOT))


@pytest.mark.usefixtures("account")
async def test_system_priority_needs_a_quota_in_a_confined_namespace(api, pod):
    name = "system-node-critical"
    await api.post(f"{NAMESPACE}/pods", pod("a", priorityClassName=name))
    await api.patch(NAMESPACE, level("baseline"))
    critical = pod("b", priorityClassName=name)
    assert "needs a ResourceQuota" in (await api.post(f"{NAMESPACE}/pods", critical, 403))["message"]
    scopes = {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In", "values": [name]}]}
    await api.post(
        f"{NAMESPACE}/resourcequotas", {"metadata": {"name": "q"}, "spec": {"scopeSelector": scopes}}
    )
    await api.post(f"{NAMESPACE}/pods", critical)


async def test_only_an_administrator_removes_a_finalizer_that_protects_a_shared_resource(api):
    await api.post(BINDINGS, binding(JOE))
    storage = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}
    removal = {"metadata": {"finalizers": None}}
    for path, finalizer, spec in (
        (
            "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims",
            "resource.kubernetes.io/delete-protection",
            {},
        ),
        (f"{NAMESPACE}/services", "service.kubernetes.io/load-balancer-cleanup", {"ports": [{"port": 80}]}),
        (f"{NAMESPACE}/persistentvolumeclaims", "cloud.edgekube.io/volume", storage),
    ):
        await api.post(path, {"metadata": {"name": "a", "finalizers": [finalizer, "a.io/own"]}, "spec": spec})
        await api.delete(f"{path}/a")
        await api.patch(f"{path}/a", removal, user=User("joe"))
        assert (await api.get(f"{path}/a"))["metadata"]["finalizers"] == [finalizer]
        await api.patch(f"{path}/a", removal)
        await api.get(f"{path}/a", 404)


async def test_node_with_an_external_runtime_causes_a_warning_that_does_not_stop_user_add(api):
    await api.patch(NAMESPACE, level("restricted"))
    await api.post("/api/v1/nodes", {"metadata": {"name": "pi1"}})
    assert not await warnings(api, BINDINGS, binding(ANN))
    await api.patch("/api/v1/nodes/pi1", {"metadata": {"labels": {"edgekube.io/external-runtime": "docker"}}})
    found = await warnings(api, BINDINGS, binding(ANN))
    assert "pi1 uses Docker or an external podman" in found
    assert "does not confine" not in found
    assert not await warnings(api, BINDINGS, binding(ANN, "view"))


@pytest.mark.parametrize("kind", ["Mutating", "Validating"])
async def test_namespace_that_serves_an_admission_webhook_does_not_confine_its_users(api, kind):
    await api.patch(NAMESPACE, level("restricted"))
    path = f"/apis/admissionregistration.k8s.io/v1/{kind.lower()}webhookconfigurations"

    async def register(name, client):
        webhook = {
            "name": "hook.example.com",
            "clientConfig": client,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }
        await api.post(path, {"metadata": {"name": name}, "webhooks": [webhook]})

    await register("elsewhere", {"service": {"namespace": "other", "name": "hook"}})
    await register("external", {"url": "https://example.com"})
    assert not await warnings(api, BINDINGS, binding(ANN))
    await register("injector", {"service": {"namespace": "default", "name": "hook"}})
    found = await warnings(api, BINDINGS, binding(ANN))
    assert f"does not confine its users, because it serves the {kind}WebhookConfiguration injector" in found
    assert not await warnings(api, BINDINGS, binding(ANN, "view"))


async def test_namespace_that_may_use_a_console_does_not_confine_its_users(api):
    await api.patch(NAMESPACE, level("restricted"))
    assert not await warnings(api, BINDINGS, binding(ANN))
    kiosk = level("restricted")
    kiosk["metadata"]["annotations"] = {"edgekube.io/console-devices": "input"}
    expected = "does not confine its users, because its pods may use the console"
    assert expected in await warnings(api, NAMESPACE, kiosk, "PUT")
    assert expected in await warnings(api, BINDINGS, binding(JOE))
    assert not await warnings(api, BINDINGS, binding(JOE, "view"))

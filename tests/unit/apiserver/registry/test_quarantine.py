"""Tests how the API serves, replaces and deletes quarantined objects, and what they keep restricting."""

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.store.memory import MemoryStore
from tests.support.apiserver.api import JOE
from tests.support.store.damage import damage
from tests.support.waiting import until

V1 = "/api/v1/namespaces/default"
MAPS = f"{V1}/configmaps"
ADMISSION = "/apis/admissionregistration.k8s.io/v1"


@pytest.fixture
async def damaged(api, config_map):
    """Create the ConfigMaps `good` and `bad`, and damage the latter."""
    for name in ("good", "bad"):
        await api.post(MAPS, config_map(name))
    await damage(api.server, core.CONFIG_MAPS, "bad")


@pytest.mark.usefixtures("damaged")
async def test_quarantined_object_causes_an_error_and_a_list_warning(api, config_map):
    await api.get(f"{MAPS}/good")
    error = await api.get(f"{MAPS}/bad", code=500)
    assert error["reason"] == "StorageReadError"
    assert 'configmaps "default/bad" is quarantined' in error["message"]
    await api.patch(f"{MAPS}/bad", {"data": {"a": "b"}}, code=500)
    await api.post(MAPS, config_map("bad"), code=409)
    assert "default/bad" in dict((await api.send("GET", MAPS)).headers)["Warning"]
    assert "Warning" not in dict((await api.send("GET", "/api/v1/namespaces/kube-system/configmaps")).headers)
    listed = await api.get(MAPS)
    assert [item["metadata"]["name"] for item in listed["items"]] == ["good"]
    assert list(listed["metadata"]) == ["resourceVersion"]


@pytest.mark.usefixtures("damaged")
async def test_quarantined_object_can_be_replaced(api, config_map):
    await api.put(f"{MAPS}/bad", config_map("bad"), code=403, user=JOE)
    await api.put(f"{MAPS}/bad?dryRun=All", config_map("bad"), code=201)
    await api.get(f"{MAPS}/bad", code=500)
    await api.put(f"{MAPS}/bad", config_map("bad", a="b"), code=201)
    assert (await api.get(f"{MAPS}/bad"))["data"] == {"a": "b"}
    assert not api.server.caches.quarantined


@pytest.mark.usefixtures("damaged")
@pytest.mark.parametrize("path", [f"{MAPS}/bad", MAPS])
async def test_quarantined_object_can_be_deleted_without_preconditions(api, path):
    await api.delete(f"{MAPS}/bad", {"preconditions": {"uid": "x"}}, code=500)
    await api.delete(f"{MAPS}/bad", {"propagationPolicy": "Orphan"}, code=500)
    await api.delete(f"{MAPS}/bad?dryRun=All")
    await api.get(f"{MAPS}/bad", code=500)
    await api.delete(path)
    await api.get(f"{MAPS}/bad", code=404)


@pytest.mark.usefixtures("account")
async def test_node_cannot_delete_a_quarantined_pod(api, pod):
    await api.post(f"{V1}/pods", pod("a", nodeName="n1"))
    await damage(api.server, core.PODS, "a")
    await api.delete(f"{V1}/pods/a", code=403, user=node_user("n2"))
    await api.delete(f"{V1}/pods/a")


@pytest.mark.parametrize(
    "value",
    [b"{", b'{"metadata":{"name":"other"}}', b'{"metadata":{"name":"a","namespace":"default"},"spec":5}'],
)
async def test_server_starts_and_quarantines_an_invalid_object(make_server, start, value):
    store = MemoryStore([Record(path_of(DEPLOYMENTS, Key("default", "a")), value, 1, 1)])
    async with start(make_server(store)) as api:
        await api.get("/apis/apps/v1/namespaces/default/deployments/a", code=500)


async def test_replaced_claim_keeps_the_uid_to_which_its_volume_is_bound(api):
    resources = {"requests": {"storage": "1Gi"}}
    claim = {"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": resources}}
    uid = (await api.post(f"{V1}/persistentvolumeclaims", claim))["metadata"]["uid"]
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "hostPath": {"path": "/data"},
        "claimRef": {"namespace": "default", "name": "data", "uid": uid},
    }
    await api.post("/api/v1/persistentvolumes", {"metadata": {"name": "v"}, "spec": spec})
    await damage(api.server, core.PERSISTENT_VOLUME_CLAIMS, "data")
    path = f"{V1}/persistentvolumeclaims/data"
    assert "needs a finalizer" in (await api.delete(path, code=500))["message"]
    assert (await api.put(path, claim, code=201))["metadata"]["uid"] == uid
    await api.delete(path)


WEBHOOK = {
    "name": "a.example.com",
    "admissionReviewVersions": ["v1"],
    "sideEffects": "None",
    "clientConfig": {"url": "https://127.0.0.1:1"},
}


@pytest.mark.usefixtures("account")
@pytest.mark.parametrize(
    ("collection", "body"),
    [
        (f"{ADMISSION}/validatingwebhookconfigurations", {"webhooks": [WEBHOOK]}),
        (f"{ADMISSION}/mutatingwebhookconfigurations", {"webhooks": [WEBHOOK]}),
        (
            f"{ADMISSION}/validatingadmissionpolicybindings",
            {"spec": {"policyName": "p", "validationActions": ["Deny"]}},
        ),
        (f"{V1}/resourcequotas", {"spec": {}}),
        (f"{V1}/limitranges", {"spec": {"limits": []}}),
        ("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies", {"spec": {"podSelector": {}}}),
    ],
)
async def test_quarantined_restriction_blocks_new_pods_until_it_is_replaced(api, pod, collection, body):
    body = {"metadata": {"name": "rule"}, **body}
    created = await api.post(collection, body)
    await api.post(f"{V1}/pods", pod("before"))
    await damage(api.server, api.server.scheme.by_kind(created["apiVersion"], created["kind"]), "rule")
    assert "might restrict" in (await api.post(f"{V1}/pods", pod("after"), code=500))["message"]
    await api.patch(f"{V1}/pods/before/status", {"status": {"message": "still running"}})
    await api.put(f"{collection}/rule", body, code=201)
    await api.post(f"{V1}/pods", pod("after"))


@pytest.mark.usefixtures("account")
async def test_quarantined_disruption_budget_blocks_evictions(api, pod):
    budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"
    await api.post(budgets, {"metadata": {"name": "rule"}, "spec": {}})
    await api.post(f"{V1}/pods", pod("a"))
    await damage(api.server, api.server.scheme.by_kind("policy/v1", "PodDisruptionBudget"), "rule")
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "a"}}
    await api.post(f"{V1}/pods/a/eviction", eviction, code=500)
    await api.delete(f"{budgets}/rule")
    await api.post(f"{V1}/pods/a/eviction", eviction)


async def test_quarantined_service_keeps_its_addresses_after_a_restart(api, store, make_server, start):
    def service(name, **spec):
        return {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}], **spec}}

    await api.post(f"{V1}/services", service("a", clusterIP="10.43.0.77"))
    await damage(api.server, core.SERVICES, "a")
    async with start(make_server(MemoryStore((await store.list("")).records))) as again:
        await again.post(f"{V1}/services", service("b", clusterIP="10.43.0.77"), code=422)
        await again.post(f"{V1}/services", service("b", type="NodePort"), code=500)
        await again.put(f"{V1}/services/a", service("a", clusterIP="10.43.0.77"), code=201)
        await again.post(f"{V1}/services", service("b", type="NodePort"))


async def test_objects_of_a_quarantined_definition_are_not_reported_as_missing(api):
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object"}},
    }
    names = {"plural": "widgets", "kind": "Widget"}
    spec = {"group": "example.com", "scope": "Cluster", "names": names, "versions": [version]}
    definition = {"metadata": {"name": "widgets.example.com"}, "spec": spec}
    widgets = "/apis/example.com/v1/widgets"

    async def answers(code):
        return (await api.send("GET", widgets)).code == code

    await api.post(definitions, definition)
    await until(lambda: answers(200))
    await api.post(widgets, {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}})
    await damage(api.server, CUSTOM_RESOURCE_DEFINITIONS, "widgets.example.com")
    await until(lambda: answers(500))
    await api.delete(f"{definitions}/widgets.example.com", code=500)
    await api.put(f"{definitions}/widgets.example.com", definition, code=201)
    await until(lambda: answers(200))
    await api.get(f"{widgets}/w")

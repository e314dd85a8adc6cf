"""Tests that a user cannot hide that a Service is confined, or forge the manager of its status."""

import msgspec

from edgekube.api.types import core_v1
from edgekube.server.hub.downlink.node_view import SENT_FIELDS

SERVICES = "/api/v1/namespaces/default/services"
WEB = f"{SERVICES}/web"
CONFINED = "edgekube.io/confined"
BALANCER = {"metadata": {"name": "web"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}}


async def enforce(api, level):
    labels = {"pod-security.kubernetes.io/enforce": level}
    await api.patch("/api/v1/namespaces/default", {"metadata": {"labels": labels}})


async def test_nodes_receive_the_mark_of_a_service_in_a_restricted_namespace(api):
    assert "annotations" not in (await api.post(SERVICES, BALANCER))["metadata"]
    await enforce(api, "restricted")
    changed = await api.patch(
        WEB, {"metadata": {"annotations": {CONFINED: None, "edgekube.io/a": "x" * 1010}}}
    )
    assert (
        CONFINED in SENT_FIELDS["v1/services"](msgspec.convert(changed, core_v1.Service)).metadata.annotations
    )


async def test_manager_of_a_confined_status_cannot_be_forged(api):
    await api.post(SERVICES, BALANCER)
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}}
    entries = (await api.patch(f"{WEB}/status", status))["metadata"]["managedFields"]
    forged = {"metadata": {"managedFields": [{**each, "manager": "forged"} for each in entries]}}
    for level in ("restricted", "privileged"):
        await enforce(api, level)
        stored = (await api.patch(WEB, forged))["metadata"]["managedFields"]
        (manager,) = (each["manager"] for each in stored if each.get("subresource"))
        assert (manager == "forged") == (level == "privileged")


async def test_confined_node_port_avoids_the_load_balancers_of_other_namespaces(api, monkeypatch):
    def service(port, **spec):
        return {"metadata": {"generateName": "s"}, "spec": {"type": "LoadBalancer", "ports": [port], **spec}}

    await enforce(api, "restricted")
    await api.post("/api/v1/namespaces/kube-public/services", service({"port": 32400, "nodePort": 30001}))
    explicit = service({"port": 80, "nodePort": 32400})
    health = service({"port": 80}, externalTrafficPolicy="Local", healthCheckNodePort=32400)
    for thief in (explicit, health):
        assert "already allocated" in (await api.post(SERVICES, thief, 422))["message"]
    monkeypatch.setattr("random.randint", lambda low, high: min(max(low, 32400), high))
    assert (await api.post(SERVICES, service({"port": 30002})))["spec"]["ports"][0]["nodePort"] == 32401
    await api.post(SERVICES, service({"port": 80, "nodePort": 30002}))
    await enforce(api, "privileged")
    await api.post(SERVICES, explicit)

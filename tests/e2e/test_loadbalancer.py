"""Tests LoadBalancer Services on a LAN, including address pools and failover after a power cut.

`make test` runs each test with host routes. The `extended` suite repeats it with VXLAN between the nodes.
"""

import json

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import NODE_WEB
from tests.support.e2e.shared_labs import TWO_NODES
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

LAB = TWO_NODES
POOL = """
apiVersion: v1
kind: ConfigMap
metadata: {name: cloud-config, namespace: kube-system}
data: {pool.default: 10.50.0.200-10.50.0.201}
"""
WEB = f"""{NODE_WEB}---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: near}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {{app: web}}
  ports: [{{port: 80, targetPort: 8080}}]
"""


@pytest.fixture(scope="module", params=["routes", pytest.param("vxlan", marks=pytest.mark.extended)])
def cluster(shared_labs, request):
    with shared_labs.borrow(LAB if request.param == "routes" else LAB | {"network": "vxlan"}) as running:
        running.create(WEB)
        running.wait_for_rollout(apps.DAEMON_SETS, "web")
        yield running


def service(cluster, name):
    found = cluster.get(core.SERVICES, name)
    ingress = found["status"]["loadBalancer"].get("ingress", [])
    return [item["ip"] for item in ingress], found["metadata"].get("annotations", {}).get(
        "edgekube.io/announced-by"
    )


def fetch_from_lan(cluster, address, path="/"):
    (client,) = cluster.lab.clients
    return cluster.lab.run(
        client, ["timeout", "3", "busybox", "wget", "-qO-", f"http://{address}{path}"]
    ).stdout.strip()


@pytest.mark.long
def test_load_balancer_switches_from_node_ips_to_an_address_pool_ip_that_survives_node_failure(cluster):
    nodes = sorted(cluster.lab.address(node) for node in cluster.lab.names)
    eventually(lambda: sorted(service(cluster, "web")[0]) == nodes, "the Service has the nodes' addresses")
    for address in nodes:
        eventually(
            lambda address=address: fetch_from_lan(cluster, address) in cluster.lab.names,
            f"{address} responds",
        )

    cluster.kubectl("apply", "-f", "-", stdin=POOL)
    eventually(
        lambda: service(cluster, "web")[0] == ["10.50.0.200"],
        "Service web has the first pool address",
        seconds=60,
    )
    eventually(
        lambda: service(cluster, "near")[0] == ["10.50.0.201"],
        "Service near has the second pool address",
        seconds=60,
    )
    eventually(
        lambda: fetch_from_lan(cluster, "10.50.0.200") in cluster.lab.names,
        "the LAN client reaches the pool address",
    )
    # The backends alternate, so every second response comes from the other node.
    assert {fetch_from_lan(cluster, "10.50.0.200") for _ in range(6)} == set(cluster.lab.names)
    owner = service(cluster, "near")[1]
    eventually(
        lambda: fetch_from_lan(cluster, "10.50.0.201") == owner,
        "the announcing node serves traffic with the Local policy",
    )
    assert {fetch_from_lan(cluster, "10.50.0.201") for _ in range(4)} == {owner}

    cluster.lab.cut_power(owner)
    eventually(
        lambda: service(cluster, "near")[1] not in {owner, None},
        "another node announces the address",
        seconds=120,
        interval=1,
    )
    new_owner = service(cluster, "near")[1]
    eventually(
        lambda: fetch_from_lan(cluster, "10.50.0.201") == new_owner,
        "the LAN client reaches the new announcing node",
    )
    eventually(
        lambda: fetch_from_lan(cluster, "10.50.0.200") == new_owner,
        "Service web also reaches the remaining node",
    )

    cluster.lab.start_node(owner)
    eventually(lambda: cluster.lab.ready(owner), "the node is Ready again", seconds=100)
    assert service(cluster, "near")[1] == new_owner
    assert {fetch_from_lan(cluster, "10.50.0.201") for _ in range(4)} == {new_owner}


def test_ip_of_deleted_load_balancer_returns_to_the_address_pool_and_is_reused(cluster):
    cluster.kubectl("apply", "-f", "-", stdin=POOL)
    eventually(lambda: service(cluster, "near")[0] == ["10.50.0.201"], "Service near has a pool address")
    cluster.delete(core.SERVICES, "near")
    spec = {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}
    tree = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "next"}, "spec": spec}
    cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))
    eventually(
        lambda: service(cluster, "next")[0] == ["10.50.0.201"], "the new Service has the released address"
    )
    eventually(
        lambda: fetch_from_lan(cluster, "10.50.0.201") in cluster.lab.names, "the new Service responds"
    )


def test_kube_proxy_healthz_fails_while_node_has_the_cluster_autoscaler_deletion_taint(cluster):
    node = cluster.lab.names[0]
    page = (f"{cluster.lab.address(node)}:10256", "/healthz")
    eventually(
        lambda: '"nodeEligible": true' in fetch_from_lan(cluster, *page), "the node is eligible for traffic"
    )
    taint = "ToBeDeletedByClusterAutoscaler"
    cluster.kubectl("taint", "node", node, f"{taint}=now:NoSchedule")
    eventually(lambda: not fetch_from_lan(cluster, *page), "the node's health check fails")
    cluster.kubectl("taint", "node", node, f"{taint}-")
    eventually(lambda: fetch_from_lan(cluster, *page), "the node's health check passes again")

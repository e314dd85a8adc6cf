"""Tests the allocation of cluster IPs and NodePorts on a real cluster."""

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_cluster_ips_and_node_ports_are_unique_and_freed_ip_can_be_reused(cluster, namespace_name, k):
    for number in range(5):
        k("create", "service", "nodeport", f"s{number}", "--tcp=80:8080")
    items = cluster.json("get", "services", "-A")["items"]
    addresses = [s["spec"]["clusterIP"] for s in items if s["spec"].get("clusterIP", "None") != "None"]
    ports = [p["nodePort"] for s in items for p in s["spec"]["ports"] if "nodePort" in p]
    assert len(set(addresses)) == len(addresses)
    assert len(set(ports)) == len(ports) >= 5
    taken = cluster.json("-n", namespace_name, "get", "svc", "s0")["spec"]
    refused = k(
        "create", "service", "clusterip", "t", "--tcp=80", f"--clusterip={taken['clusterIP']}", check=False
    )
    assert "provided IP is already allocated" in refused
    k("delete", "svc", "s0")
    k("create", "service", "clusterip", "t", "--tcp=80", f"--clusterip={taken['clusterIP']}")
    k("patch", "svc", "t", "-p", '{"spec":{"type":"NodePort"}}')
    assert cluster.json("-n", namespace_name, "get", "svc", "t")["spec"]["clusterIP"] == taken["clusterIP"]


def test_node_port_is_reachable_at_node_address(cluster, namespace_name, k):
    k(
        "run",
        "web",
        f"--image={IMAGE}",
        "--expose",
        "--port=8080",
        "--",
        "sh",
        "-c",
        "mkdir /w; echo hi > /w/index.html; trap exit TERM; httpd -f -p 8080 -h /w & wait",
    )
    k("patch", "svc", "web", "-p", '{"spec":{"type":"NodePort"}}')
    port = cluster.json("-n", namespace_name, "get", "svc", "web")["spec"]["ports"][0]["nodePort"]
    eventually(
        lambda: (
            cluster.inside("timeout", "5", "busybox", "wget", "-qO-", f"http://10.50.0.2:{port}/").stdout
            == "hi\n"
        ),
        "the NodePort responds",
    )

"""Tests clusters in which IPv6 is the primary or the only IP family.

In the IPv6-only cluster, no machine has an IPv4 address. The three nodes choose their routing mode
automatically. node1 and node3 share a LAN, and node2 is behind a router.

These tests are variants of those in test_dual_stack.py and test_up_options.py.
"""

import ipaddress
import json

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.harness import running_lab
from tests.support.e2e.manifests import NODE_WEB
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.network.distribution import assert_even
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.extended, pytest.mark.timeout(240)]

DNS = "fd00:10:96::a"
API = "fd00:10:96::1"
WEB = f"""{NODE_WEB}---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080}}]}}
"""


def url(address, port=80):
    return f"http://[{address}]:{port}/" if ":" in address else f"http://{address}:{port}/"


def families(addresses):
    return [ipaddress.ip_address(address).version for address in addresses]


class WebLab:
    """A lab with a web server on every node."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.lab = cluster.lab
        cluster.kubectl("apply", "-f", "-", stdin=WEB)
        cluster.kubectl("rollout", "status", "daemonset/web", "--timeout=60s", timeout=70)
        self.service = cluster.get(core.SERVICES, "web")
        self.pods = {}
        self.addresses = {}
        for pod in cluster.items(core.PODS, labels="app=web"):
            node = pod["spec"]["nodeName"]
            self.addresses[node] = [entry["ip"] for entry in pod["status"]["podIPs"]]
            assert pod["status"]["podIP"] == self.addresses[node][0]
            self.pods[node] = TrafficSource(self.lab, node, pod["metadata"]["uid"], self.addresses[node][0])

    def internal_ips(self, node):
        found = self.cluster.get(core.NODES, node)
        return [item["address"] for item in found["status"]["addresses"] if item["type"] == "InternalIP"]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("IPv6", id="alone"),
        pytest.param("IPv6,IPv4", id="first"),
    ],
)
def web_lab(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("six")
    with running_lab(directory, name="ek-six", nodes=3, lans=2, families=request.param) as cluster:
        web_lab = WebLab(cluster)
        web_lab.order = [6] if request.param == "IPv6" else [6, 4]
        yield web_lab


def test_pods_nodes_and_services_have_ipv6_as_primary_address(web_lab):
    assert all(families(addresses) == web_lab.order for addresses in web_lab.addresses.values())
    assert all(families(web_lab.internal_ips(node)) == web_lab.order for node in web_lab.lab.names)
    assert families(web_lab.service["spec"]["clusterIPs"]) == [6]
    if web_lab.order == [6]:
        for machine in ("server1", *web_lab.lab.names):
            assert not web_lab.lab.run(machine, ["ip", "-4", "address", "show", "dev", "eth0"]).stdout


def test_pods_reach_pods_on_all_nodes_in_ipv6_cluster(web_lab):
    for source in web_lab.pods.values():
        for number in range(len(web_lab.order)):
            targets = [url(addresses[number], 8080) for addresses in web_lab.addresses.values()]
            eventually(
                lambda source=source, targets=targets: source.ask("get", *targets) == list(web_lab.addresses),
                f"the pod on {source.machine} reaches all pods",
            )
    for node, direct in (("node2", False), ("node3", True)):
        output = web_lab.lab.run("node1", ["ip", "-6", "route", "get", web_lab.addresses[node][0]])
        assert ("dev eth0" in output.stdout) == direct, output.stdout


def test_pods_reach_services_dns_and_api_server_over_ipv6(web_lab):
    (address,) = web_lab.service["spec"]["clusterIPs"]
    for source in web_lab.pods.values():
        eventually(
            lambda source=source: set(source.ask("spread", url(address), 6)) == set(web_lab.lab.names),
            f"the Service responds on {source.machine}",
        )
        assert_even(source.ask("spread", url(address), 30), web_lab.lab.names)
    name = "web.default.svc.cluster.local"
    found = web_lab.pods["node2"].ask("resolve", DNS, f"AAAA:{name}", name)
    assert found == [[address], []]
    web = web_lab.cluster.items(core.PODS, labels="app=web")[0]["metadata"]["name"]
    output = web_lab.cluster.kubectl("exec", web, "--", "wget", "-qO-", "http://web/")
    assert output.strip() in web_lab.lab.names
    output = web_lab.cluster.kubectl(
        "exec", web, "--", "sh", "-c", "echo $KUBERNETES_SERVICE_HOST; cat /etc/resolv.conf"
    )
    assert output.startswith(f"{API}\n")
    assert f"nameserver {DNS}" in output
    assert web_lab.pods["node1"].ask("connect", API, 443)


def test_lan_client_reaches_node_port_and_load_balancer_over_ipv6(web_lab):
    lan = TrafficSource(web_lab.lab, web_lab.lab.clients[0])
    port = web_lab.service["spec"]["ports"][0]["nodePort"]

    def ingress_ips():
        status = web_lab.cluster.get(core.SERVICES, "web")["status"]
        return [item["ip"] for item in status["loadBalancer"].get("ingress", ())]

    eventually(ingress_ips, "the load balancer has addresses")
    assert set(families(ingress_ips())) == {6}
    for target in (url(web_lab.internal_ips("node1")[0], port), url(ingress_ips()[0])):
        assert set(lan.ask("spread", target, 9)) == set(web_lab.lab.names)


def test_network_policy_with_an_ipv6_cidr_in_ip_block_is_enforced(web_lab):
    tree = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "closed"},
        "spec": {
            "podSelector": {},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"ipBlock": {"cidr": f"{web_lab.addresses['node2'][0]}/128"}}]}],
        },
    }
    target = url(web_lab.addresses["node1"][0], 8080)
    web_lab.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))
    try:
        eventually(
            lambda: web_lab.pods["node3"].ask("knock", 0.5, target) == [None], "the pod on node3 is blocked"
        )
        assert web_lab.pods["node2"].ask("get", target) == ["node1"]
    finally:
        web_lab.cluster.kubectl("delete", "networkpolicy", "closed")

"""
Clusters that IPv6 is first in, or alone: no machine of the latter has an IPv4 address at all.

Three nodes on two LANs that choose their ways: node1 and node3 share one, node2 is behind a router.
"""

import ipaddress
import json

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.manifests import NODE_WEB
from tests.support.e2e.traffic_sources import Place
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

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


class World:
    """The lab with a web server on every node."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.lab = cluster.lab
        cluster.kubectl("apply", "-f", "-", stdin=WEB)
        cluster.kubectl("rollout", "status", "daemonset/web", "--timeout=60s", timeout=70)
        self.service = cluster.json("get", "service", "web")
        self.pods = {}
        self.addresses = {}
        for pod in cluster.json("get", "pods", "-l", "app=web")["items"]:
            node = pod["spec"]["nodeName"]
            self.addresses[node] = [entry["ip"] for entry in pod["status"]["podIPs"]]
            assert pod["status"]["podIP"] == self.addresses[node][0]
            self.pods[node] = Place(self.lab, node, pod["metadata"]["uid"], self.addresses[node][0])

    def inside(self, node):
        found = self.cluster.json("get", "node", node)
        return [item["address"] for item in found["status"]["addresses"] if item["type"] == "InternalIP"]


@pytest.fixture(scope="module", params=["IPv6", "IPv6,IPv4"], ids=["alone", "first"])
def world(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("six")
    with running_lab(directory, name="ek-six", nodes=3, lans=2, families=request.param) as cluster:
        made = World(cluster)
        made.order = [6] if request.param == "IPv6" else [6, 4]
        yield made


def test_everybody_is_known_by_ipv6(world):
    assert all(families(addresses) == world.order for addresses in world.addresses.values())
    assert all(families(world.inside(node)) == world.order for node in world.lab.names)
    assert families(world.service["spec"]["clusterIPs"]) == [6]
    if world.order == [6]:
        for machine in ("master", *world.lab.names):
            assert not world.lab.run(machine, ["ip", "-4", "address", "show", "dev", "eth0"]).stdout


def test_pods_reach_pods_of_all_nodes(world):
    for source in world.pods.values():
        for number in range(len(world.order)):
            targets = [url(addresses[number], 8080) for addresses in world.addresses.values()]
            eventually(
                lambda source=source, targets=targets: source.ask("get", *targets) == list(world.addresses),
                f"{source.machine} has its ways to all",
            )
    for node, direct in (("node2", False), ("node3", True)):
        said = world.lab.run("node1", ["ip", "-6", "route", "get", world.addresses[node][0]])
        assert ("dev eth0" in said.stdout) == direct, said.stdout


def test_services_names_and_the_api_answer_pods(world):
    (address,) = world.service["spec"]["clusterIPs"]
    for source in world.pods.values():
        eventually(
            lambda source=source: set(source.ask("spread", url(address), 6)) == set(world.lab.names),
            f"the Service answers on {source.machine}",
        )
        assert source.ask("spread", url(address), 30) == dict.fromkeys(world.lab.names, 10)
    name = "web.default.svc.cluster.local"
    found = world.pods["node2"].ask("resolve", DNS, f"AAAA:{name}", name)
    assert found == [[address], []]
    web = world.cluster.json("get", "pods", "-l", "app=web")["items"][0]["metadata"]["name"]
    said = world.cluster.kubectl("exec", web, "--", "wget", "-qO-", "http://web/")
    assert said.strip() in world.lab.names
    said = world.cluster.kubectl(
        "exec", web, "--", "sh", "-c", "echo $KUBERNETES_SERVICE_HOST; cat /etc/resolv.conf"
    )
    assert said.startswith(f"{API}\n")
    assert f"nameserver {DNS}" in said
    assert world.pods["node1"].ask("connect", API, 443)


def test_the_lan_gets_in_by_ports_and_balancers(world):
    lan = Place(world.lab, world.lab.clients[0])
    port = world.service["spec"]["ports"][0]["nodePort"]

    def given():
        status = world.cluster.json("get", "service", "web")["status"]
        return [item["ip"] for item in status["loadBalancer"].get("ingress", ())]

    eventually(given, "the balancer has addresses")
    assert set(families(given())) == {6}
    for target in (url(world.inside("node1")[0], port), url(given()[0])):
        assert set(lan.ask("spread", target, 9)) == set(world.lab.names)


def test_a_policy_is_kept(world):
    tree = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "closed"},
        "spec": {
            "podSelector": {},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"ipBlock": {"cidr": f"{world.addresses['node2'][0]}/128"}}]}],
        },
    }
    target = url(world.addresses["node1"][0], 8080)
    world.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))
    try:
        eventually(lambda: world.pods["node3"].ask("knock", 0.5, target) == [None], "node3's pod is kept out")
        assert world.pods["node2"].ask("get", target) == ["node1"]
    finally:
        world.cluster.kubectl("delete", "networkpolicy", "closed")

"""Tests IPv4/IPv6 dual-stack pods, Services, DNS and load balancers in a three-node lab.

The nodes choose their routing mode automatically. node1 and node3 share a LAN and use host routes. node2 is
behind a router and uses VXLAN.
"""

import ipaddress
import json

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.lab import demo
from tests.support.e2e.manifests import NODE_WEB
from tests.support.e2e.shared_labs import TWO_LANS
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.network.distribution import assert_even
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

LAB = TWO_LANS
DNS = "10.96.0.10"
POOL = "10.50.0.240-10.50.0.249, fd00:50:0::240-fd00:50:0::249"
SERVICES = {
    "both": {"ipFamilyPolicy": "RequireDualStack", "type": "NodePort"},
    "six": {"ipFamilies": ["IPv6"]},
    "four": {},
    "sticky": {"ipFamilies": ["IPv6"], "sessionAffinity": "ClientIP"},
    "each": {"clusterIP": "None", "ipFamilyPolicy": "PreferDualStack"},
    "lan": {"ipFamilyPolicy": "PreferDualStack", "type": "LoadBalancer"},
}


def url(address, port=80):
    return f"http://[{address}]:{port}/" if ":" in address else f"http://{address}:{port}/"


class WebLab:
    """A lab with a dual-stack web server on every node."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.lab = cluster.lab
        self.pods = {}
        self.addresses = {}

    def deploy(self):
        pool = {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "data": {"pool.default": POOL},
            "metadata": {"name": "cloud-config", "namespace": "kube-system"},
        }
        trees = [pool] + [
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": name},
                "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}], **spec},
            }
            for name, spec in SERVICES.items()
        ]
        self.cluster.create(NODE_WEB)
        self.cluster.create("\n---\n".join(map(json.dumps, trees)))
        self.cluster.wait_for_rollout(apps.DAEMON_SETS, "web")
        for pod in self.cluster.items(core.PODS, labels="app=web"):
            node = pod["spec"]["nodeName"]
            self.addresses[node] = [entry["ip"] for entry in pod["status"]["podIPs"]]
            self.pods[node] = TrafficSource(self.lab, node, pod["metadata"]["uid"], self.addresses[node][0])
        for source in (*self.pods.values(), *self.nodes):
            eventually(
                lambda source=source: (
                    set(source.ask("spread", url(self.ips("both")[1]), 6)) == set(self.lab.names)
                ),
                f"the IPv6 Service responds on {source.machine}",
            )
        return self

    @property
    def nodes(self):
        return [TrafficSource(self.lab, node, address=self.lab.address(node)) for node in self.lab.names]

    @property
    def client(self):
        return TrafficSource(self.lab, self.lab.clients[0])

    def service(self, name):
        return self.cluster.get(core.SERVICES, name)

    def ips(self, name):
        return self.service(name)["spec"]["clusterIPs"]


@pytest.fixture(scope="module")
def web_lab(shared_labs):
    with shared_labs.borrow(LAB) as cluster:
        yield WebLab(cluster).deploy()


def families(addresses):
    return [ipaddress.ip_address(address).version for address in addresses]


def test_dual_stack_pods_services_and_nodes_get_addresses_of_requested_families(web_lab):
    assert all(families(addresses) == [4, 6] for addresses in web_lab.addresses.values())
    expected = {"both": [4, 6], "six": [6], "four": [4], "sticky": [6], "lan": [4, 6]}
    assert {name: families(web_lab.ips(name)) for name in expected} == expected
    assert web_lab.ips("each") == ["None"]
    for name in web_lab.lab.names:
        node = web_lab.cluster.get(core.NODES, name)
        inside = [item["address"] for item in node["status"]["addresses"] if item["type"] == "InternalIP"]
        assert families(inside) == [4, 6]


def test_pods_reach_pods_on_all_nodes_over_ipv4_and_ipv6(web_lab):
    for source in web_lab.pods.values():
        for family in (0, 1):
            targets = [url(addresses[family], 8080) for addresses in web_lab.addresses.values()]
            assert source.ask("get", *targets) == list(web_lab.addresses)


def test_pod_traffic_uses_host_routes_within_lan_and_vxlan_between_lans(web_lab):
    for family, flag in ((0, "-4"), (1, "-6")):
        for node, direct in (("node2", False), ("node3", True)):
            result = web_lab.lab.run("node1", ["ip", flag, "route", "get", web_lab.addresses[node][family]])
            assert ("dev eth0" in result.stdout) == direct, result.stdout


def test_dual_stack_services_distribute_connections_evenly(web_lab):
    for source in (web_lab.pods["node1"], web_lab.nodes[1]):
        for address in (*web_lab.ips("both"), *web_lab.ips("six")):
            counts = source.ask("spread", url(address), 60)
            assert_even(counts, web_lab.lab.names)


def test_pod_reaches_itself_through_ipv6_service(web_lab):
    for pod in web_lab.pods.values():
        counts = pod.ask("spread", url(web_lab.ips("six")[0]), 9)
        assert set(counts) == set(web_lab.lab.names), pod.machine


def test_ipv6_service_with_session_affinity_keeps_client_on_one_backend(web_lab):
    for source in (*web_lab.pods.values(), *web_lab.nodes):
        ((backend, count),) = source.ask("spread", url(web_lab.ips("sticky")[0]), 10).items()
        # `spread` also counts errors, so check that the response is a node name.
        assert (backend in web_lab.lab.names, count) == (True, 10), (source.machine, backend)


def test_node_port_is_reachable_from_lan_over_ipv4_and_ipv6(web_lab):
    port = web_lab.service("both")["spec"]["ports"][0]["nodePort"]
    for node in web_lab.lab.names:
        cable = web_lab.lab.topology[node].cables[0]
        for address in (cable.address, cable.address6):
            counts = web_lab.client.ask("spread", url(address, port), 9)
            assert set(counts) == set(web_lab.lab.names), (node, address)


def test_dns_returns_a_and_aaaa_records_according_to_service_ip_families(web_lab):
    suffix = "default.svc.cluster.local"
    both = web_lab.ips("both")
    six = web_lab.ips("six")
    backwards = ipaddress.ip_address(six[0]).reverse_pointer
    found = web_lab.pods["node1"].ask(
        "resolve",
        DNS,
        f"both.{suffix}",
        f"AAAA:both.{suffix}",
        f"AAAA:six.{suffix}",
        f"six.{suffix}",
        f"AAAA:four.{suffix}",
        f"each.{suffix}",
        f"AAAA:each.{suffix}",
        f"PTR:{backwards}",
    )
    pods = [sorted(addresses[family] for addresses in web_lab.addresses.values()) for family in (0, 1)]
    assert found == [
        [both[0]],
        [both[1]],
        six,
        [],
        [],
        pods[0],
        pods[1],
        [f"six.{suffix}"],
    ]


def test_network_policy_is_enforced_for_ipv4_and_ipv6(web_lab):
    """Deny all ingress, then allow single pod or LAN addresses of one family, over the LAN and the tunnel."""
    target = [url(address, 8080) for address in web_lab.addresses["node1"]]
    lan = web_lab.client

    def expect(*found):
        expected = [["node1" if answered else None for answered in pair] for pair in found]
        sources = (web_lab.pods["node2"], web_lab.pods["node3"])
        seen = []

        def equal():
            seen.append([source.ask("knock", 0.5, *target) for source in sources])
            return seen[-1] == expected

        eventually(equal, f"the responses are {expected}", seconds=40)

    def put(*rules):
        spec = {"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"], "ingress": rules}
        meta = {"name": "both"}
        tree = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": meta, "spec": spec}
        demo.apply(web_lab.cluster.api, "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies", tree)

    def block(cidr, *holes):
        return {"from": [{"ipBlock": {"cidr": cidr, "except": holes}}]}

    try:
        expect((True, True), (True, True))
        put()
        expect((False, False), (False, False))
        put({"from": [{"podSelector": {}}]})
        expect((True, True), (True, True))
        put(block(f"{web_lab.addresses['node2'][1]}/128"))
        expect((False, True), (False, False))
        put(
            block("::/0", f"{web_lab.addresses['node2'][1]}/128"),
            block(f"{web_lab.addresses['node3'][0]}/32"),
        )
        expect((False, False), (True, True))
        port = web_lab.service("both")["spec"]["ports"][0]["nodePort"]
        cable = web_lab.lab.topology["node1"].cables[0]
        put(block(f"{web_lab.lab.topology[lan.machine].cables[0].address6}/128"))
        expect((False, False), (False, False))
        # The requests go to each backend in turn. Those for other nodes get this node's source address, which
        # the policy denies.
        four, six = ([url(address, port)] * 3 for address in (cable.address, cable.address6))
        eventually(lambda: "node1" in lan.ask("knock", 0.5, *six), "the LAN client is allowed over IPv6")
        assert lan.ask("knock", 0.5, *four) == [None] * 3
    finally:
        web_lab.cluster.kubectl("delete", "networkpolicy", "both", "--ignore-not-found")
    expect((True, True), (True, True))


def wait_for_load_balancer(web_lab):
    """Wait until the load balancer responds on the LAN at an address of each family."""

    def ingress_ips():
        balancer = web_lab.service("lan")["status"]["loadBalancer"]
        return [item["ip"] for item in balancer.get("ingress", ())]

    def responds(address):
        return set(web_lab.client.ask("spread", url(address), 6)) <= set(web_lab.lab.names)

    eventually(lambda: families(ingress_ips()) == [4, 6], "the load balancer has an address of each family")
    for address in ingress_ips():
        eventually(lambda address=address: responds(address), f"{address} responds on the LAN")


def test_load_balancer_is_reachable_from_lan_over_ipv4_and_ipv6(web_lab):
    wait_for_load_balancer(web_lab)


@pytest.mark.extended
def test_dual_stack_load_balancer_fails_over_when_announcing_node_loses_power(web_lab):
    def announcing_node():
        return web_lab.service("lan")["metadata"].get("annotations", {}).get("edgekube.io/announced-by")

    wait_for_load_balancer(web_lab)
    first = announcing_node()
    web_lab.lab.power(first, "off")
    try:
        eventually(
            lambda: announcing_node() not in {None, first},
            "another node announces the load balancer",
            seconds=90,
        )
        wait_for_load_balancer(web_lab)
    finally:
        web_lab.lab.power(first, "on")
    web_lab.lab.wait_ready(web_lab.lab.names)

"""Tests connectivity between the pods, nodes and Services of a three-node lab.

Every test runs twice. With host routes, all nodes are on one LAN. With VXLAN, the nodes are on two LANs with
a router between them, and even nodes on the same LAN use the tunnel. Each LAN also has a client machine that
is not part of the cluster. The VXLAN variants belong to the `extended` suite.
"""

import contextlib
import http.client
import json
import os
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import node_web
from tests.support.e2e.shared_labs import HOST_ROUTES
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.network.distribution import assert_even
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

LAB = HOST_ROUTES
DNS = "10.96.0.10"
EXTERNAL_ADDRESS = "203.0.113.7"
API_SERVER_NAME = "kubernetes.default.svc.cluster.local"
OTHER_SERVICE_COUNT = int(os.environ.get("OTHER_SERVICES", "100"))
"""The number of Services to create, update and delete while connections stay open.

`make system-test SUITE=network` uses 1,000.
"""
WEB = node_web("0.0.0.0:8080")
SERVICES = {
    "web": {"ports": [{"name": "http", "port": 80, "targetPort": "http"}]},
    "sticky": {"ports": [{"port": 80, "targetPort": 8080}], "sessionAffinity": "ClientIP"},
    "outside": {"type": "NodePort", "ports": [{"port": 80, "targetPort": 8080}]},
    "here": {
        "type": "NodePort",
        "ports": [{"port": 80, "targetPort": 8080}],
        "externalTrafficPolicy": "Local",
    },
    "echo": {"type": "NodePort", "ports": [{"port": 9000}]},
    "udp": {"ports": [{"port": 5353, "protocol": "UDP"}]},
    "sctp": {"ports": [{"port": 3868, "protocol": "SCTP"}]},
    "each": {"clusterIP": "None", "ports": [{"name": "http", "port": 8080}]},
}


class WebLab:
    """A lab with a web server on every node, and the sources from which tests send traffic."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.lab = cluster.lab
        self.pods = {}
        self.services = {}

    def deploy(self):
        self.cluster.create(WEB)
        trees = [
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": name},
                "spec": {"selector": {"app": "web"}, **spec},
            }
            for name, spec in SERVICES.items()
        ]
        self.cluster.create("\n---\n".join(map(json.dumps, trees)))
        self.cluster.wait_for_rollout(apps.DAEMON_SETS, "web")
        for pod in self.cluster.items(core.PODS, labels="app=web"):
            node = pod["spec"]["nodeName"]
            self.pods[node] = TrafficSource(self.lab, node, pod["metadata"]["uid"], pod["status"]["podIP"])
        self.services = {item["metadata"]["name"]: item["spec"] for item in self.cluster.items(core.SERVICES)}
        for source in self.inside:
            eventually(
                lambda source=source: self.services_respond(source), f"Services respond on {source.machine}"
            )
        return self

    @property
    def nodes(self):
        return {
            node: TrafficSource(self.lab, node, address=self.lab.address(node)) for node in self.lab.names
        }

    @property
    def clients(self):
        return [TrafficSource(self.lab, name, address=self.lab.address(name)) for name in self.lab.clients]

    @property
    def inside(self):
        return (*self.pods.values(), *self.nodes.values())

    def services_respond(self, source):
        return all(
            set(source.ask("spread", self.url(name), 6)) == set(self.lab.names) for name in ("web", "outside")
        )

    def url(self, service):
        return f"http://{self.services[service]['clusterIP']}/"

    def node_port(self, service):
        return self.services[service]["ports"][0]["nodePort"]


@pytest.fixture(scope="module", params=["routes", pytest.param("vxlan", marks=pytest.mark.extended)])
def web_lab(shared_labs, request):
    layout = LAB if request.param == "routes" else LAB | {"network": "vxlan", "lans": 2}
    with shared_labs.borrow(layout) as cluster:
        yield WebLab(cluster).deploy()


def test_pod_to_pod_traffic_keeps_source_address_across_nodes(web_lab):
    for source in web_lab.pods.values():
        found = source.ask(
            "get", *(f"http://{pod.address}:8080/cgi-bin/who" for pod in web_lab.pods.values())
        )
        assert found == [f"{node} {source.address}" for node in web_lab.pods]


def test_nodes_reach_pods_on_all_nodes(web_lab):
    for source in web_lab.nodes.values():
        found = source.ask("get", *(f"http://{pod.address}:8080/" for pod in web_lab.pods.values()))
        assert found == list(web_lab.pods)


def test_traffic_to_pods_on_other_nodes_is_routed_without_a_tunnel_only_in_the_routes_mode(web_lab):
    routes = web_lab.lab.run("node1", ["ip", "route"]).stdout.splitlines()
    for node in ("node2", "node3"):
        prefix = web_lab.pods[node].address.rpartition(".")[0]
        route = next(line for line in routes if prefix in line)
        direct = f"via {web_lab.lab.address(node)} dev eth0" in route
        assert direct == (web_lab.lab.options.network == "routes"), route
        assert direct == ("dev eth0" in route)


def test_service_distributes_tcp_connections_evenly(web_lab):
    for source in (web_lab.pods["node1"], web_lab.nodes["node2"]):
        assert_even(source.ask("spread", web_lab.url("web"), 300), web_lab.lab.names)


def test_pod_reaches_itself_through_its_service(web_lab):
    for node, pod in web_lab.pods.items():
        assert set(pod.ask("spread", web_lab.url("web"), 9)) == set(web_lab.lab.names), node


def test_node_port_is_reachable_on_every_node_from_every_lan(web_lab):
    port = web_lab.node_port("outside")
    for client in web_lab.clients:
        for node in web_lab.nodes.values():
            counts = client.ask("spread", f"http://{node.address}:{port}/", 9)
            assert set(counts) == set(web_lab.lab.names), (client.machine, node.machine)


def test_node_port_with_local_traffic_policy_preserves_client_address(web_lab):
    port = web_lab.node_port("here")
    for client in web_lab.clients:
        found = client.ask(
            "get", *(f"http://{node.address}:{port}/cgi-bin/who" for node in web_lab.nodes.values())
        )
        assert found == [f"{node} {client.address}" for node in web_lab.nodes]


def test_lan_client_reaches_node_port_but_not_cluster_ip_or_pod_ip(web_lab):
    node_port_url = f"http://{web_lab.nodes['node1'].address}:{web_lab.node_port('outside')}/"
    pod = f"http://{web_lab.pods['node1'].address}:8080/"
    assert web_lab.pods["node2"].ask("get", pod) == ["node1"]
    for client in web_lab.clients:
        reached, *others = client.ask("get", node_port_url, web_lab.url("web"), pod)
        assert reached in web_lab.lab.names
        assert all("unreachable" in answer for answer in others), others


def test_service_distributes_udp_datagrams_evenly(web_lab):
    with contextlib.ExitStack() as stack:
        for node, pod in web_lab.pods.items():
            stack.enter_context(pod.serving("serve_datagrams", "5353", node))
        for source in (web_lab.pods["node1"], web_lab.nodes["node2"]):
            counts = source.ask("datagrams", web_lab.services["udp"]["clusterIP"], 5353, 90)
            assert_even(counts, web_lab.lab.names)


def test_service_distributes_sctp_associations_evenly(web_lab):
    with contextlib.ExitStack() as stack:
        for node, pod in web_lab.pods.items():
            stack.enter_context(pod.serving("serve_associations", "3868", node))
        for source in (web_lab.pods["node1"], web_lab.nodes["node2"]):
            counts = source.ask("associate", web_lab.services["sctp"]["clusterIP"], 3868, 18, 20000)
            assert_even(counts, web_lab.lab.names)


def test_network_policy_distinguishes_sctp_from_tcp(web_lab):

    target = web_lab.pods["node1"]
    source = web_lab.pods["node2"]
    url = f"http://{target.address}:8080/"

    def let_in(protocol, port):
        rule = {"ports": [{"protocol": protocol, "port": port}]}
        tree = {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": "associations"},
            "spec": {
                "podSelector": {"matchLabels": {"app": "web"}},
                "policyTypes": ["Ingress"],
                "ingress": [rule],
            },
        }
        web_lab.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))

    with target.serving("serve_associations", "3868", "node1"):
        try:
            let_in("SCTP", 3868)
            eventually(lambda: source.ask("knock", 0.5, url) == [None], "TCP is blocked")
            assert source.ask("associate", target.address, 3868, 2, 21000) == {"node1": 2}
            let_in("TCP", 8080)
            eventually(lambda: source.ask("knock", 0.5, url) == ["node1"], "TCP is allowed")
            assert source.ask("associate", target.address, 3868, 1, 22000) == {"no chunk [2]": 1}
        finally:
            web_lab.cluster.kubectl("delete", "networkpolicy", "associations")


def test_service_with_session_affinity_keeps_client_on_one_backend(web_lab):
    for source in web_lab.inside:
        ((backend, count),) = source.ask("spread", web_lab.url("sticky"), 20).items()
        # `spread` also counts errors, so check that the response is a node name.
        assert (backend in web_lab.lab.names, count) == (True, 20), (source.machine, backend)


def test_traffic_distribution_prefers_same_node_or_zone_and_falls_back(web_lab):

    zones = {"node1": "shed", "node2": "shed", "node3": "barn"}
    trees = [
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name.lower()},
            "spec": {
                "selector": {"near": "yes"},
                "ports": [{"port": 80, "targetPort": 8080}],
                "trafficDistribution": name,
            },
        }
        for name in ("PreferSameNode", "PreferSameZone")
    ]
    names = {
        pod["spec"]["nodeName"]: pod["metadata"]["name"]
        for pod in web_lab.cluster.items(core.PODS, labels="app=web")
    }
    for node, zone in zones.items():
        web_lab.cluster.patch(core.NODES, node, metadata={"labels": {"topology.kubernetes.io/zone": zone}})
    web_lab.cluster.kubectl("label", "pod", *names.values(), "near=yes")
    try:
        cluster_ips = web_lab.cluster.kubectl(
            "apply",
            "-f",
            "-",
            "-o",
            "jsonpath={.items[*].spec.clusterIP}",
            stdin="\n---\n".join(map(json.dumps, trees)),
        )
        same_node, same_zone = (f"http://{address}/" for address in cluster_ips.split())
        for node, zone in zones.items():
            zone_nodes = [other for other, other_zone in zones.items() if other_zone == zone]
            for source in (web_lab.pods[node], web_lab.nodes[node]):
                wait_for_backends(source, same_node, node)
                wait_for_backends(source, same_zone, *zone_nodes)
        web_lab.cluster.kubectl("label", "pod", names["node3"], "near-")
        wait_for_backends(web_lab.pods["node3"], same_node, "node1", "node2")
        wait_for_backends(web_lab.pods["node3"], same_zone, "node1", "node2")
        wait_for_backends(web_lab.pods["node1"], same_node, "node1")
    finally:
        web_lab.cluster.kubectl("delete", "service", "prefersamenode", "prefersamezone", "--ignore-not-found")
        web_lab.cluster.kubectl("label", "pod", *names.values(), "near-")
        web_lab.cluster.kubectl("label", "node", *zones, "topology.kubernetes.io/zone-")


def wait_for_backends(source, url, *nodes):
    """Wait until requests from `source` are spread evenly over exactly these nodes."""
    expected = dict.fromkeys(nodes, 12 // len(nodes))
    eventually(
        lambda: source.ask("spread", url, 12) == expected,
        f"{nodes} serve {url} for {source.machine}",
        seconds=30,
    )


def dns_answers(web_lab, source):
    address = web_lab.services["web"]["clusterIP"]
    backwards = ".".join(reversed(address.split(".")))
    return source.ask(
        "resolve",
        DNS,
        "web.default.svc.cluster.local",
        "each.default.svc.cluster.local",
        "SRV:_http._tcp.web.default.svc.cluster.local",
        f"PTR:{backwards}.in-addr.arpa",
        "missing.default.svc.cluster.local",
    )


def expected_dns_answers(web_lab):
    return [
        [web_lab.services["web"]["clusterIP"]],
        sorted(pod.address for pod in web_lab.pods.values()),
        ["80 web.default.svc.cluster.local"],
        ["web.default.svc.cluster.local"],
        "NXDOMAIN",
    ]


def test_cluster_dns_names_resolve_on_all_pods_and_nodes(web_lab):
    for source in web_lab.inside:
        assert dns_answers(web_lab, source) == expected_dns_answers(web_lab)
    pod = web_lab.cluster.items(core.PODS, labels="app=web")[0]["metadata"]["name"]
    for name in ("web", "web.default", "web.default.svc.cluster.local"):
        answer = web_lab.cluster.kubectl("exec", pod, "--", "wget", "-qO-", f"http://{name}/")
        assert answer.strip() in web_lab.lab.names


def test_unresponsive_upstream_dns_does_not_delay_cluster_names(web_lab):
    lab = web_lab.lab
    client = lab.node_lan_client
    upstream = TrafficSource(lab, client)
    tree = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "edgekube-dns", "namespace": "kube-system"},
        "data": {"upstreamNameservers": json.dumps([lab.address(client)])},
    }
    node = TrafficSource(lab, "node1")
    with upstream.serving("serve_names", "53", EXTERNAL_ADDRESS):
        web_lab.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))
        eventually(
            lambda: node.ask("resolve", DNS, "known.example.org") == [[EXTERNAL_ADDRESS]],
            "queries are forwarded to the upstream server",
        )
        (own,) = node.ask("resolve", DNS, API_SERVER_NAME)
        # From here on, the upstream server does not respond, as if it had lost power.
        lab.link(client, "down")
        try:
            result = node.ask("overtake", DNS, "unknown.example.org", *[API_SERVER_NAME] * 20)
            assert result == {"slow": "rcode 2", "before": [own] * 20}
            # The cached answer is still served, although its one-second TTL has expired (RFC 8767).
            assert node.ask("resolve", DNS, "known.example.org") == [[EXTERNAL_ADDRESS]]
            assert node.ask("resolve", DNS, "another.example.org", API_SERVER_NAME) == ["rcode 2", own]
        finally:
            lab.link(client, "up")
        eventually(
            lambda: node.ask("resolve", DNS, "unknown.example.org") == [[EXTERNAL_ADDRESS]],
            "queries are forwarded to the upstream server again",
        )
    web_lab.cluster.kubectl("delete", "-f", "-", stdin=json.dumps(tree))


CONTENT = {"PATCH": "application/merge-patch+json"}


class ApiConnection:
    """An API client that sends many requests over one connection."""

    def __init__(self, api):
        url = urlsplit(api.access.server)
        self._connection = http.client.HTTPSConnection(
            url.hostname, url.port, timeout=30, context=api.access.ssl_context()
        )
        self._token = {"Authorization": f"Bearer {api.access.token}"} if api.access.token else {}

    def call(self, method, path, body=None):
        headers = {**self._token, "Content-Type": CONTENT.get(method, "application/json")}
        self._connection.request(method, path, json.dumps(body) if body is not None else None, headers)
        answer = self._connection.getresponse()
        data = answer.read()
        assert answer.status < 300, data
        return json.loads(data)

    def close(self):
        self._connection.close()


def call_all(callers, calls):
    """Spread the calls over the callers, run them concurrently, and return the responses in order."""
    count = len(callers)
    with ThreadPoolExecutor(count) as pool:
        shares = pool.map(
            lambda number: [callers[number].call(*call) for call in calls[number::count]], range(count)
        )
        answers = [None] * len(calls)
        for number, share in enumerate(shares):
            answers[number::count] = share
    return answers


@pytest.mark.long
@pytest.mark.service_churn
def test_established_connections_survive_creation_and_deletion_of_other_services(web_lab):
    echo = web_lab.services["echo"]
    node = web_lab.nodes["node2"]
    path = "/api/v1/namespaces/default/services"
    spec = {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}
    inside = web_lab.pods["node1"].in_background("hold", echo["clusterIP"], 9000, 0.02, first=True)
    outside = web_lab.clients[0].in_background(
        "hold", node.address, web_lab.node_port("echo"), 0.02, first=True
    )
    with inside as one, outside as other, contextlib.ExitStack() as stack:
        callers = [
            stack.enter_context(contextlib.closing(ApiConnection(web_lab.lab.api()))) for _ in range(8)
        ]
        services = [
            {"metadata": {"name": f"other-{number}"}, "spec": spec} for number in range(OTHER_SERVICE_COUNT)
        ]
        answers = call_all(callers, [("POST", path, service) for service in services])
        cluster_ips = [service["spec"]["clusterIP"] for service in answers]
        for source in (web_lab.pods["node1"], node):
            eventually(
                lambda source=source: source.ask("get", f"http://{cluster_ips[-1]}/")[0] in web_lab.lab.names,
                f"the last Service responds on {source.machine}",
                seconds=150,
            )
        change = {"spec": {"sessionAffinity": "ClientIP"}}
        call_all(
            callers,
            [("PATCH", f"{path}/other-{number}", change) for number in range(0, OTHER_SERVICE_COUNT, 4)],
        )
        call_all(callers, [("DELETE", f"{path}/other-{number}") for number in range(OTHER_SERVICE_COUNT)])
        eventually(
            lambda: (
                web_lab.nodes["node1"].ask("get", f"http://{cluster_ips[-1]}/")[0] not in web_lab.lab.names
            ),
            "the last Service no longer responds",
        )
        assert web_lab.services_respond(web_lab.nodes["node1"])
    for output in (one, other):
        assert output[-1]["error"] is None
        assert output[-1]["lines"] > 20
    assert len(set(cluster_ips)) == OTHER_SERVICE_COUNT


def test_services_and_dns_work_while_server_is_powered_off(web_lab):
    web_lab.lab.power("server1", "off")
    try:
        for source in web_lab.inside:
            assert dns_answers(web_lab, source) == expected_dns_answers(web_lab)
            assert set(source.ask("spread", web_lab.url("web"), 9)) == set(web_lab.lab.names)
    finally:
        web_lab.lab.power("server1", "on")
    web_lab.lab.wait_ready(web_lab.lab.names)


def test_services_and_dns_recover_after_nftables_flush(web_lab):

    node = web_lab.lab.run("node1", ["nft", "list", "tables"]).stdout
    assert "edgekube" in node
    assert web_lab.lab.run("node1", ["nft", "flush", "ruleset"]).returncode == 0
    eventually(lambda: web_lab.services_respond(web_lab.pods["node1"]), "Services respond again")
    eventually(
        lambda: "edgekube-pods" in web_lab.lab.run("node1", ["nft", "list", "tables"]).stdout,
        "the masquerade rules are restored",
        seconds=20,
    )
    assert dns_answers(web_lab, web_lab.pods["node1"]) == expected_dns_answers(web_lab)


def test_pods_stay_reachable_after_node_ip_address_changes(web_lab):
    """Change the address as DHCP might. Nodes on the same LAN and behind the tunnel must follow it."""
    old = web_lab.lab.address("node3")
    new = "10.50.0.112"
    move_node3(web_lab, old, new=new)
    move_node3(web_lab, new, new=old)


def move_node3(web_lab, old, *, new):
    """Replace the address of node3, and wait until the cluster uses the new one."""
    script = f"ip address delete {old}/24 dev eth0 && ip address add {new}/24 dev eth0" + "".join(
        f" && ip route replace {net} via {by}" for net, by in web_lab.lab.topology["node3"].routes
    )
    assert web_lab.lab.run("node3", ["sh", "-c", script]).returncode == 0
    target = f"http://{web_lab.pods['node3'].address}:8080/"
    for node in ("node1", "node2"):
        source = web_lab.pods[node]
        eventually(
            lambda source=source: source.ask("get", target) == ["node3"], f"{node} reaches node3's pods"
        )
    # Routes follow the new address immediately. The node's pods become endpoints again once it is Ready.
    eventually(
        lambda: all(web_lab.services_respond(source) for source in web_lab.inside), "Services reach all nodes"
    )
    node = web_lab.cluster.get(core.NODES, "node3")
    assert {"type": "InternalIP", "address": new} in node["status"]["addresses"]

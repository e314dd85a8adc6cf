"""Tests NetworkPolicies on two nodes, including probes, kubectl output and offline nodes.

The common policy recipes are tested in test_network_policy_recipes.py.
"""

import json
import sys

import pytest

from edgekube.lab import demo
from tests.support.e2e.shared_labs import HOST_ROUTES
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

LAB = HOST_ROUTES
POLICIES = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies"
PODS = {
    # The node and labels of each pod, by namespace/name.
    "shop/web": ("node1", {"app": "web"}),
    "shop/friend": ("node2", {"role": "friend"}),
    "shop/untrusted": ("node1", {"role": "untrusted"}),
    "other/visitor": ("node2", {"role": "friend"}),
}
SERVICE = "web's Service"
OUTSIDE = "outside"
CONNECT_SCRIPT = """
import json, socket, sys, threading
answers = {}
def ask(name, host, port):
    try:
        socket.create_connection((host, port), 0.7).close()
        answers[name] = True
    except OSError:
        answers[name] = False
threads = [threading.Thread(target=ask, args=(n, *where)) for n, where in json.loads(sys.argv[1]).items()]
for t in threads: t.start()
for t in threads: t.join()
print(json.dumps(answers))
"""


class Shop:
    """A lab with test pods, and helpers that check which of them can reach each other."""

    def __init__(self, lab):
        self.cluster = lab
        self.lab = lab.lab
        self.api = lab.lab.api()
        self.uids = {}
        self.targets = {}

    def open(self):
        for name in ("shop", "other"):
            tree = {"metadata": {"name": name, "labels": {"team": name}}}
            self.api.json("POST", "/api/v1/namespaces", tree)
        for name, (node, labels) in PODS.items():
            namespace, bare = name.split("/")
            eventually(
                lambda ns=namespace: self._has_account(ns),
                f"namespace {namespace} has its default ServiceAccount",
            )
            self.api.json("POST", f"/api/v1/namespaces/{namespace}/pods", pod(bare, node, labels))
        spec = {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}
        self.api.json("POST", "/api/v1/namespaces/shop/services", {"metadata": {"name": "web"}, "spec": spec})
        for name in PODS:
            found = eventually(lambda name=name: self.ready(name), f"{name} is ready")
            self.uids[name] = found["metadata"]["uid"]
            self.targets[name] = (found["status"]["podIP"], 8080)
        service = self.api.json("GET", "/api/v1/namespaces/shop/services/web")["spec"]
        self.targets[SERVICE] = (service["clusterIP"], 80)
        self.targets[OUTSIDE] = (self.lab.address("server1"), 6443)
        self.node_port = (self.lab.address("node1"), service["ports"][0]["nodePort"])

    def _has_account(self, namespace):
        items = self.api.json("GET", f"/api/v1/namespaces/{namespace}/serviceaccounts")["items"]
        return any(item["metadata"]["name"] == "default" for item in items)

    def ready(self, name):
        namespace, bare = name.split("/")
        found = self.api.json("GET", f"/api/v1/namespaces/{namespace}/pods/{bare}")
        conditions = {c["type"]: c["status"] for c in found.get("status", {}).get("conditions", ())}
        return found if conditions.get("Ready") == "True" else None

    def apply(self, name, **spec):
        tree = {"metadata": {"name": name}, "spec": {"podSelector": {}, **spec}}
        self.api.json("POST", POLICIES, tree)

    def clear(self):
        for item in self.api.json("GET", POLICIES)["items"]:
            self.api.json("DELETE", f"{POLICIES}/{item['metadata']['name']}")

    def reachable_from(self, source, *, itself=False):
        """Return the targets that `source` can connect to.

        The source OUTSIDE is a host on the LAN, which connects to the NodePort.
        """
        if source == OUTSIDE:
            node = "server1"
            command = []
            targets = {SERVICE: self.node_port}
        else:
            node = PODS[source][0]
            command = ["nsenter", f"--net=/run/netns/ek-{self.uids[source]}"]
            targets = {name: where for name, where in self.targets.items() if itself or name != source}
        out = self.lab.run(
            node, [*command, sys.executable, "-I", "-S", "-c", CONNECT_SCRIPT, json.dumps(targets)]
        )
        assert out.returncode == 0, out.stderr
        return {name for name, answered in json.loads(out.stdout).items() if answered}

    def expect(self, source, *names):
        """Wait until the source reaches exactly the named targets."""
        seen = []

        def equal():
            seen.append(self.reachable_from(source))
            return seen[-1] == set(names)

        try:
            eventually(equal, "", seconds=30)
        except BaseException as error:
            raise AssertionError(f"{source} reaches {seen[-1]} instead of {set(names)}") from error


def pod(name, node, labels):
    container = {
        "name": "main",
        "image": demo.IMAGE,
        "command": ["sh", "-c", "mkdir /www; echo hi > /www/index.html; exec httpd -f -p 8080 -h /www"],
        "ports": [{"name": "http", "containerPort": 8080}],
        "readinessProbe": {
            "httpGet": {"path": "/", "port": "http"},
            "periodSeconds": 1,
            "failureThreshold": 1,
        },
    }
    spec = {"nodeName": node, "terminationGracePeriodSeconds": 1}
    return pod_manifest(name, spec, container=container, with_kind=False, labels=labels)


WEB, FRIEND, UNTRUSTED, VISITOR = PODS
EVERYTHING = {*PODS, SERVICE, OUTSIDE}


@pytest.fixture(scope="module")
def lab(shared_labs):
    with shared_labs.borrow(LAB) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def deployed_shop(lab):
    shop = Shop(lab)
    shop.open()
    return shop


@pytest.fixture
def shop(deployed_shop):
    yield deployed_shop
    deployed_shop.clear()


def test_all_pods_reach_each_other_without_network_policies(shop):
    for source in PODS:
        shop.expect(source, *(EVERYTHING - {source}))
    shop.expect(OUTSIDE, SERVICE)


def test_network_policy_denies_by_default_and_allows_pods_by_label(shop):
    shop.apply("deny")
    shop.expect(VISITOR, OUTSIDE)
    shop.expect(UNTRUSTED, VISITOR, OUTSIDE)
    shop.expect(OUTSIDE)
    # A pod can still reach itself, and the kubelet can still probe it, so it stays ready.
    shop.expect(WEB, VISITOR, OUTSIDE, SERVICE)
    eventually(lambda: shop.ready(WEB), "the pod's readiness probe succeeds")
    rule = {"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}], "ports": [{"port": "http"}]}
    shop.apply("friends", podSelector={"matchLabels": {"app": "web"}}, ingress=[rule])
    description = shop.cluster.kubectl("-n", "shop", "describe", "networkpolicy", "friends")
    for line in (
        "PodSelector:     app=web",
        "To Port: http/TCP",
        "PodSelector: role=friend",
        "Policy Types: Ingress",
    ):
        assert line in description, description
    shop.expect(FRIEND, WEB, SERVICE, VISITOR, OUTSIDE)
    shop.expect(UNTRUSTED, VISITOR, OUTSIDE)
    shop.expect(VISITOR, OUTSIDE)
    # A pod gains and loses access when its labels change.
    patch(shop, UNTRUSTED, "friend")
    shop.expect(UNTRUSTED, WEB, SERVICE, VISITOR, OUTSIDE)
    patch(shop, UNTRUSTED, "untrusted")
    shop.expect(UNTRUSTED, VISITOR, OUTSIDE)
    shop.clear()
    shop.expect(VISITOR, *(EVERYTHING - {VISITOR}))
    shop.expect(OUTSIDE, SERVICE)


def patch(shop, name, role):
    namespace, bare = name.split("/")
    where = f"/api/v1/namespaces/{namespace}/pods/{bare}"
    change = {"metadata": {"labels": {"role": role}}}
    shop.api.json("PATCH", where, change, content_type="application/merge-patch+json")


def test_offline_node_restores_network_policy_after_nftables_flush(shop):
    shop.apply("deny", podSelector={"matchLabels": {"app": "web"}})
    shop.expect(UNTRUSTED, FRIEND, VISITOR, OUTSIDE)
    shop.lab.link("node1", "down")
    try:
        assert shop.lab.run("node1", ["nft", "flush", "ruleset"]).returncode == 0
        eventually(
            lambda: "edgekube-policies" in shop.lab.run("node1", ["nft", "list", "tables"]).stdout,
            "the policy rules are restored",
            seconds=20,
        )
        assert WEB not in shop.reachable_from(UNTRUSTED)
    finally:
        shop.lab.link("node1", "up")
    eventually(lambda: shop.api.node_ready("node1"), "node1 is Ready again", seconds=100)


def test_node_that_boots_offline_enforces_stored_network_policies(shop):
    shop.apply("deny", podSelector={"matchLabels": {"app": "web"}})
    shop.expect(UNTRUSTED, FRIEND, VISITOR, OUTSIDE)
    lab = shop.lab
    lab.cut_power("node1")
    lab.start_node("node1", plugged=False)
    for name in (WEB, UNTRUSTED):
        # The pods may have new addresses, which the offline node cannot report to the server.
        found = eventually(lambda name=name: address(shop, name), f"{name} is running again")
        shop.targets[name] = (found, 8080)
    eventually(lambda: WEB in shop.reachable_from(WEB, itself=True), "the web server listens")
    assert WEB not in shop.reachable_from(UNTRUSTED)
    lab.plug("node1")
    eventually(lambda: shop.api.node_ready("node1"), "node1 is Ready again", seconds=100)


def address(shop, name):
    command = [
        "nsenter",
        f"--net=/run/netns/ek-{shop.uids[name]}",
        "ip",
        "-4",
        "-o",
        "address",
        "show",
        "dev",
        "eth0",
    ]
    fields = shop.lab.run(PODS[name][0], command).stdout.split()
    return fields[fields.index("inet") + 1].split("/")[0] if "inet" in fields else ""

"""Tests the NetworkPolicy recipes of `policy_recipes` with real traffic.

The traffic flows between two nodes, through Services, and to and from the LAN. `make test` checks each recipe
with host routes, and the `extended` suite repeats it with VXLAN.
"""

import contextlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e import netpeer
from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.e2e.policy_recipes import (
    CLIENT,
    CLOSED,
    DENY,
    LAN,
    NAMESPACES,
    OUT_DNS,
    PODS,
    PORTS,
    RECIPES,
    SERVED,
    SERVICE,
    Step,
    from_web,
    to_web,
)
from tests.support.e2e.shared_labs import HOST_ROUTES
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

LAB = HOST_ROUTES
OPEN = Step()
INITIAL_TIMEOUT_SECONDS = 0.15
"""The response timeout in the first round of connectivity checks."""
MAX_TIMEOUT_SECONDS = 3.0
"""The limit up to which the response timeout grows in later rounds."""
CONFIRM_TIMEOUT_SECONDS = 0.3
"""The minimum response timeout in the final rounds, which confirm the result."""
MERGE = "application/merge-patch+json"
PROBE = (sys.executable, "-I", "-S", str(Path(netpeer.__file__)))


class PeerProcess:
    """A running netpeer.py process."""

    def __init__(self, lab, machine, name, *, uid="", ports):
        inside = ("nsenter", f"--net=/run/netns/ek-{uid}") if uid else ()
        line = lab.command(machine, [*inside, *PROBE, name, *ports])
        self._process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, *command):
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()

    def receive(self):
        line = self._process.stdout.readline()
        assert line, "the peer process exited"
        return json.loads(line)

    def ask(self, *command):
        self.send(*command)
        return self.receive()

    def close(self):
        # The peer exits when its stdin is closed.
        self._process.stdin.close()
        self._process.wait(10)
        self._process.stdout.close()


class PolicyLab:
    """A lab with the pods of the recipes. Each pod runs a peer that makes and accepts connections."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.lab = cluster.lab
        self.api = cluster.lab.api()
        self.uids = {}
        self.peers = {}
        self.endpoints = {}
        self.node_ports = {}
        self.last_reached = set()

    def open(self, stack):
        for name, labels in NAMESPACES.items():
            self.api.json("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        for name in NAMESPACES:
            path = f"/api/v1/namespaces/{name}/serviceaccounts"
            eventually(
                lambda path=path: self.api.json("GET", path)["items"],
                f"namespace {name} has its default ServiceAccount",
            )
        for name in PODS:
            self.api.json("POST", self.path(name).rpartition("/")[0], pod(name))
        for name in SERVED:
            self.api.json("POST", "/api/v1/namespaces/shop/services", service(name))
        for name, (_, node, _, _) in PODS.items():
            found = eventually(lambda name=name: self.running(name), f"pod {name} is running")
            self.uids[name] = found["metadata"]["uid"]
            self.host(name, found["status"]["podIP"])
            self.start(stack, name, node, uid=self.uids[name])
        (client,) = self.lab.clients
        assert self.lab.address(client) == CLIENT
        self.host(LAN, CLIENT)
        self.start(stack, LAN, client)
        for peer in self.peers.values():
            assert peer.receive() == "listening"
        for name in SERVED:
            spec = self.api.json("GET", f"/api/v1/namespaces/shop/services/{name}")["spec"]
            self.endpoints[name, SERVICE] = ("tcp", spec["clusterIP"], 80)
            node = PODS[name][1]
            self.node_ports[name, SERVICE] = ("tcp", self.lab.address(node), spec["ports"][0]["nodePort"])
        return self

    def host(self, name, address):
        for port, endpoint in PORTS.items():
            protocol, number = endpoint.split("/")
            self.endpoints[name, port] = (protocol, address, int(number))

    def start(self, stack, name, machine, *, uid=""):
        self.peers[name] = PeerProcess(self.lab, machine, name, uid=uid, ports=PORTS.values())
        stack.callback(self.peers[name].close)

    def path(self, name):
        return f"/api/v1/namespaces/{PODS[name][0]}/pods/{name}"

    def running(self, name):
        found = self.api.json("GET", self.path(name))
        return found if found.get("status", {}).get("phase") == "Running" else None

    def targets(self, source):
        """Return the targets that `source` can try. The LAN has no route to pods, so it uses NodePorts."""
        return self.node_ports if source == LAN else self.endpoints

    def reached(self, connections, timeout):
        """Try each (source, pod, port), and return those that succeed within `timeout` seconds."""
        for source, peer in self.peers.items():
            targets = {
                " ".join(target): endpoint
                for target, endpoint in self.targets(source).items()
                if (source, *target) in connections
            }
            peer.send("reach", targets, timeout)
        found = set()
        for source, peer in self.peers.items():
            for target, answer in peer.receive().items():
                name, port = target.split()
                assert answer in {None, name}, (
                    f"{source} connected to {name} at port {port}, but {answer} responded"
                )
                if answer:
                    found.add((source, name, port))
        return found

    def expected_traffic(self, step):
        return {
            (source, *target)
            for source in self.peers
            for target in self.targets(source)
            if step.allows(source, *target)
        }

    def expect(self, step):
        """Wait until the connectivity is exactly as the step expects.

        The rounds first try only the connections that must change, and then all of them. A slow connection
        looks like a blocked one, so a last round must confirm the blocked connections.
        """
        everything = self.expected_traffic(OPEN)
        expected = self.expected_traffic(step)
        wrong = expected ^ self.last_reached
        timeout = INITIAL_TIMEOUT_SECONDS

        def mismatches(connections, seconds):
            return self.reached(connections, seconds) ^ (expected & connections)

        def settled():
            nonlocal wrong, timeout
            patient = max(timeout, CONFIRM_TIMEOUT_SECONDS)
            wrong = (
                mismatches(wrong, timeout)
                or mismatches(everything, patient)
                or mismatches(everything - expected, patient)
            )
            timeout = min(timeout * 1.3, MAX_TIMEOUT_SECONDS)
            return not wrong

        with contextlib.suppress(pytest.fail.Exception):
            eventually(settled, "", seconds=45)
        self.last_reached = expected ^ wrong
        missing = sorted(wrong & expected)
        unexpected = sorted(wrong - expected)
        assert not missing and not unexpected, (
            f"unexpectedly blocked: {missing}, unexpectedly allowed: {unexpected}"
        )

    def do(self, step):
        for policy in step.put:
            kind = f"/apis/networking.k8s.io/v1/namespaces/{policy.namespace}/networkpolicies"
            existing = [item["metadata"]["name"] for item in self.api.json("GET", kind)["items"]]
            tree = {"metadata": {"name": policy.name}, "spec": policy.spec}
            request = ("PUT", f"{kind}/{policy.name}") if policy.name in existing else ("POST", kind)
            self.api.json(*request, tree)
        for name in step.delete:
            self.api.json("DELETE", f"/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/{name}")
        for name, labels in step.label.items():
            self.relabel(name, labels)

    def relabel(self, name, labels):
        path = f"/api/v1/namespaces/{name.partition('/')[2]}" if "/" in name else self.path(name)
        self.api.json("PATCH", path, {"metadata": {"labels": labels}}, content_type=MERGE)

    def undo(self, steps=()):
        """Delete all policies, restore the labels, and wait until all traffic is allowed again."""
        for name in NAMESPACES:
            kind = f"/apis/networking.k8s.io/v1/namespaces/{name}/networkpolicies"
            for item in self.api.json("GET", kind)["items"]:
                self.api.json("DELETE", f"{kind}/{item['metadata']['name']}")
        for name in {name for step in steps for name in step.label}:
            self.relabel(name, NAMESPACES[name.partition("/")[2]] if "/" in name else PODS[name][2])
        self.expect(OPEN)


def pod(name):
    _, node, labels, http = PODS[name]
    ports = [{"name": "http", "containerPort": http}]
    container = {"name": "main", "image": IMAGE, "command": IDLE_COMMAND, "ports": ports}
    spec = {"nodeName": node, "terminationGracePeriodSeconds": 1}
    return pod_manifest(name, spec, container=container, with_kind=False, labels={**labels, "pod": name})


def service(name):
    spec = {
        "type": "NodePort",
        "externalTrafficPolicy": "Local",
        "selector": {"pod": name},
        "ports": [{"port": 80, "targetPort": 8080}],
    }
    return {"metadata": {"name": name}, "spec": spec}


@pytest.fixture(scope="module", params=["routes", pytest.param("vxlan", marks=pytest.mark.extended)])
def policy_lab(shared_labs, request):
    with (
        shared_labs.borrow(LAB | {"network": request.param}) as cluster,
        contextlib.ExitStack() as stack,
    ):
        policy_lab = PolicyLab(cluster).open(stack)
        policy_lab.undo()
        yield policy_lab


@pytest.mark.parametrize("name", RECIPES)
def test_each_example_network_policy_allows_exactly_the_expected_traffic(policy_lab, name):
    steps = RECIPES[name]
    before = policy_lab.expected_traffic(OPEN)
    try:
        for step in steps:
            # If a step changed nothing, its check could pass before the policy took effect.
            assert policy_lab.expected_traffic(step) != before, (
                "the step does not change the expected connectivity"
            )
            policy_lab.do(step)
            policy_lab.expect(step)
            before = policy_lab.expected_traffic(step)
    finally:
        policy_lab.undo(steps)


def test_established_connections_survive_new_deny_policy(policy_lab):
    connections = (
        ("db", "web", "http"),
        ("api", "web", SERVICE),
        ("lan", "web", SERVICE),
        ("page", "api", "http"),
    )
    for source, *target in connections:
        _, host, port = policy_lab.targets(source)[tuple(target)]
        assert policy_lab.peers[source].ask("open", target[0], host, port) == target[0]
    try:
        policy_lab.do(CLOSED)
        policy_lab.expect(CLOSED)
        for source, target, _ in connections:
            assert policy_lab.peers[source].ask("talk", 10) == {target: True}
    finally:
        policy_lab.undo()


def test_dns_resolves_for_pod_whose_egress_policy_allows_only_dns(policy_lab):
    source = TrafficSource(policy_lab.lab, PODS["web"][1], policy_lab.uids["web"])
    expected = [[policy_lab.endpoints["web", SERVICE][1]], "NXDOMAIN"]
    try:
        policy_lab.do(Step(put=(from_web(OUT_DNS),)))
        policy_lab.expect(RECIPES["deny egress but for DNS"][0])
        names = ("web.shop.svc.cluster.local", "missing.shop.svc.cluster.local")
        assert source.ask("resolve", "10.96.0.10", *names) == expected
    finally:
        policy_lab.undo()


def test_replacing_a_deny_all_policy_with_a_policy_for_one_pod_leaves_only_that_pod_isolated(policy_lab):

    try:
        both = Step(put=(DENY,), reach=CLOSED.reach)
        policy_lab.do(both)
        policy_lab.expect(both)
        one = Step(put=(to_web(),), delete=("deny",), reach={"web": ""})
        policy_lab.do(one)
        policy_lab.expect(one)
    finally:
        policy_lab.undo()

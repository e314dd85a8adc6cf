"""Bad days of a network of three nodes: nobody answers for names outside, two nodes have one pod CIDR."""

import json

import pytest

from edgekube.config.paths import AgentPaths
from tests.support.e2e.harness import running_lab
from tests.support.e2e.manifests import IMAGE
from tests.support.e2e.traffic_sources import Place
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

DNS = "10.96.0.10"
ELSEWHERE = "203.0.113.7"
CLUSTER = "kubernetes.default.svc.cluster.local"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("bad"), name="ek-bad", nodes=3, network="routes") as made:
        yield made


def web(cluster, name, node):
    """Run a web server on a node and return it as a place."""
    tree = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "tolerations": [{"operator": "Exists"}],
            "containers": [
                {
                    "name": "main",
                    "image": IMAGE,
                    "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1},
                    "command": [
                        "sh",
                        "-c",
                        f"mkdir /w; echo {name} > /w/index.html; exec httpd -f -p 8080 -h /w",
                    ],
                }
            ],
        },
    }
    cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))
    cluster.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=60s", timeout=70)
    pod = cluster.json("get", "pod", name)
    return Place(cluster.lab, node, pod["metadata"]["uid"], pod["status"]["podIP"])


def test_a_silent_upstream_does_not_hold_up_the_clusters_names(cluster):
    lab = cluster.lab
    (client,) = lab.clients
    upstream = Place(lab, client)
    tree = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "edgekube-dns", "namespace": "kube-system"},
        "data": {"upstreamNameservers": json.dumps([lab.address(client)])},
    }
    node = Place(lab, "node1")
    with upstream.serving("serve_names", "53", ELSEWHERE):
        cluster.kubectl("apply", "-f", "-", stdin=json.dumps(tree))
        eventually(
            lambda: node.ask("resolve", DNS, "known.example.org") == [[ELSEWHERE]], "the upstream is asked"
        )
        (own,) = node.ask("resolve", DNS, CLUSTER)
        # From here on nothing comes back, as from a server without power.
        lab.link(client, "down")
        try:
            said = node.ask("overtake", DNS, "unknown.example.org", *[CLUSTER] * 20)
            assert said == {"slow": "rcode 2", "before": [own] * 20}
            # What is known from before is better than nothing, though its second is over (RFC 8767).
            assert node.ask("resolve", DNS, "known.example.org") == [[ELSEWHERE]]
            assert node.ask("resolve", DNS, "another.example.org", CLUSTER) == ["rcode 2", own]
        finally:
            lab.link(client, "up")
        eventually(
            lambda: node.ask("resolve", DNS, "unknown.example.org") == [[ELSEWHERE]], "it is asked again"
        )


def join_anew(lab, node):
    """Let a board whose Node was deleted join again, as its owner does."""
    lab.cut_power(node)
    AgentPaths(lab.options.directory / node / "agent").membership.unlink()
    lab.start([node])


def cidr_of(cluster, node):
    return cluster.json("get", "node", node)["spec"].get("podCIDR", "")


def unavailable(cluster, node):
    """What the node says of its network: the reason it is unavailable; "" when it is not."""
    conditions = cluster.json("get", "node", node).get("status", {}).get("conditions", [])
    return next(
        (c["message"] for c in conditions if (c["type"], c["status"]) == ("NetworkUnavailable", "True")), ""
    )


def told(cluster, reason, node):
    """Whether there is an event about the node for that reason."""
    items = cluster.json("get", "events", "-A", "--field-selector", f"reason={reason}")["items"]
    return any(item["involvedObject"]["name"] == node for item in items)


def test_all_rules_flushed_are_back_in_seconds(cluster):
    """As `systemctl restart nftables` does it: Services, masquerading and policies, of a node that nothing else happens to."""
    pod = web(cluster, "flushed", "node1")
    node = Place(cluster.lab, "node1")
    closed = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "closed"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"]},
    }
    api = cluster.json("get", "service", "kubernetes")["spec"]["clusterIP"]
    cluster.kubectl("apply", "-f", "-", stdin=json.dumps(closed))
    other = web(cluster, "asking", "node2")
    url = f"http://{pod.address}:8080/"
    try:
        eventually(lambda: other.ask("knock", 0.5, url) == [None], "the policy is in force")
        assert pod.ask("connect", api, 443)

        def open_when_flushed():
            cluster.lab.run("node1", ["nft", "flush", "ruleset"])
            return other.ask("knock", 0.5, url) == ["flushed"]

        eventually(open_when_flushed, "the door is found open before the policy is back")
        eventually(lambda: other.ask("knock", 0.5, url) == [None], "the policy is back", seconds=10)
        eventually(lambda: node.ask("connect", api, 443), "Services are back", seconds=20)
        assert pod.ask("connect", api, 443)
        eventually(
            lambda: "edgekube-pods" in cluster.lab.run("node1", ["nft", "list", "tables"]).stdout,
            "masquerading is back",
            seconds=20,
        )
    finally:
        cluster.kubectl("delete", "networkpolicy", "closed")


def test_of_two_nodes_with_one_pod_cidr_the_older_keeps_it(cluster):
    """As when Node objects come from two backups: one node goes on as if nothing were, the other says what is wrong."""
    older = web(cluster, "older", "node1")
    outside = Place(cluster.lab, "node2")
    kept = cidr_of(cluster, "node1")
    assert cidr_of(cluster, "node2") not in {"", kept}
    again = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": "node2",
            "annotations": cluster.json("get", "node", "node2")["metadata"]["annotations"],
        },
        "spec": {"podCIDR": kept, "podCIDRs": [kept]},
    }
    # Dates have whole seconds; between equal ones the name decides, for node1 too.
    cluster.kubectl("delete", "node", "node2")
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(again))
    said = eventually(lambda: unavailable(cluster, "node2"), "node2 says that its pod CIDR is taken")
    assert all(word in said for word in (kept, "node1", "node2")), said
    eventually(lambda: told(cluster, "PodCIDRConflict", "node2"), "there is an event about it")
    assert cidr_of(cluster, "node1") == cidr_of(cluster, "node2") == kept
    assert not unavailable(cluster, "node1")
    assert older.ask("get", f"http://{older.address}:8080/") == ["older"]
    for node in ("node1", "node3"):
        assert Place(cluster.lab, node).ask("get", f"http://{older.address}:8080/") == ["older"]
    cluster.kubectl("delete", "node", "node2")
    join_anew(cluster.lab, "node2")
    eventually(lambda: ready_with_own(cluster, kept), "node2 has a pod CIDR of its own")
    newer = web(cluster, "newer", "node2")
    for place, target, name in ((newer, older, "older"), (older, newer, "newer"), (outside, older, "older")):
        eventually(
            lambda place=place, target=target, name=name: (
                place.ask("get", f"http://{target.address}:8080/") == [name]
            ),
            f"{name} is reached",
        )


def ready_with_own(cluster, taken):
    found = json.loads(cluster.kubectl("get", "nodes", "-o", "json"))["items"]
    node = next((item for item in found if item["metadata"]["name"] == "node2"), None)
    if node is None or node["spec"].get("podCIDR", taken) == taken:
        return False
    return cluster.lab.ready("node2") and not unavailable(cluster, "node2")

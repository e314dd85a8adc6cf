"""Tests two nodes with the same pod CIDR in a three-node lab.

In `make test`, tests/unit/agent/network/routing/test_routes.py checks the same rules.
"""

import json

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.config.paths import AgentPaths
from edgekube.lib.filesystem.checked import remove_mirrored
from tests.support.e2e.harness import running_lab
from tests.support.e2e.manifests import IMAGE
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.extended, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("bad"), name="ek-bad", nodes=3, network="routes") as running:
        yield running


def web(cluster, name, node):
    """Run a web server pod on a node, and return it as a traffic source."""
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
    pod = cluster.get(core.PODS, name)
    return TrafficSource(cluster.lab, node, pod["metadata"]["uid"], pod["status"]["podIP"])


def rejoin(lab, node):
    """Rejoin a node whose Node object was deleted, as its owner would."""
    lab.cut_power(node)
    remove_mirrored(AgentPaths(lab.options.directory / node / "agent").membership)
    lab.start([node])


def cidr_of(cluster, node):
    return cluster.get(core.NODES, node)["spec"].get("podCIDR", "")


def unavailable(cluster, node):
    """Return the message of the node's NetworkUnavailable condition, or "" if the network is available."""
    conditions = cluster.get(core.NODES, node).get("status", {}).get("conditions", [])
    return next(
        (c["message"] for c in conditions if (c["type"], c["status"]) == ("NetworkUnavailable", "True")), ""
    )


def test_older_node_keeps_its_pod_cidr_when_two_nodes_have_the_same_cidr(cluster):
    """This can happen when Node objects come from two backups. The newer node reports the conflict."""
    older = web(cluster, "older", "node1")
    outside = TrafficSource(cluster.lab, "node2")
    shared_cidr = cidr_of(cluster, "node1")
    assert cidr_of(cluster, "node2") not in {"", shared_cidr}
    again = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": "node2",
            "annotations": cluster.get(core.NODES, "node2")["metadata"]["annotations"],
        },
        "spec": {"podCIDR": shared_cidr, "podCIDRs": [shared_cidr]},
    }
    # Timestamps have a resolution of one second. The name breaks a tie, which also favors node1.
    cluster.kubectl("delete", "node", "node2")
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(again))
    message = eventually(lambda: unavailable(cluster, "node2"), "node2 reports that its pod CIDR is in use")
    assert all(word in message for word in (shared_cidr, "node1", "node2")), message
    assert cidr_of(cluster, "node1") == cidr_of(cluster, "node2") == shared_cidr
    assert not unavailable(cluster, "node1")
    assert older.ask("get", f"http://{older.address}:8080/") == ["older"]
    for node in ("node1", "node3"):
        assert TrafficSource(cluster.lab, node).ask("get", f"http://{older.address}:8080/") == ["older"]
    cluster.kubectl("delete", "node", "node2")
    rejoin(cluster.lab, "node2")
    eventually(lambda: cluster.edgekube("node", "approve", "node2").returncode == 0, "node2 is approved")
    eventually(lambda: ready_with_own(cluster, shared_cidr), "node2 has a pod CIDR of its own")
    newer = web(cluster, "newer", "node2")
    for source, target, name in ((newer, older, "older"), (older, newer, "newer"), (outside, older, "older")):
        eventually(
            lambda source=source, target=target, name=name: (
                source.ask("get", f"http://{target.address}:8080/") == [name]
            ),
            f"pod {name} is reachable",
        )


def ready_with_own(cluster, taken):
    found = json.loads(cluster.kubectl("get", "nodes", "-o", "json"))["items"]
    node = next((item for item in found if item["metadata"]["name"] == "node2"), None)
    if node is None or node["spec"].get("podCIDR", taken) == taken:
        return False
    return cluster.lab.ready("node2") and not unavailable(cluster, "node2")

"""Tests a lab of two nodes on one LAN, including pod traffic, a power cut and a network partition."""

import pytest

from edgekube.cli.session import LOCAL
from edgekube.lab import demo
from tests.support.e2e.harness import BIN
from tests.support.e2e.shared_labs import TWO_NODES
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

LAB = TWO_NODES


@pytest.fixture(scope="module")
def lab(shared_labs):
    with shared_labs.borrow(LAB) as cluster:
        deploy(cluster.lab)
        yield cluster.lab


def deploy(lab):
    api = lab.api()
    api.json("POST", "/apis/apps/v1/namespaces/default/deployments", spread())
    api.json("POST", "/api/v1/namespaces/default/services", demo.service())
    eventually(
        lambda: len(pods_of(lab)) == 2 and all(map(ready, pods_of(lab).values())),
        "a pod is Ready on each node",
    )


def pods_of(lab):
    items = lab.api().json("GET", "/api/v1/namespaces/default/pods?labelSelector=app%3Ddemo")["items"]
    return {pod["spec"].get("nodeName"): pod for pod in items if "deletionTimestamp" not in pod["metadata"]}


def ready(pod):
    return any(
        (c["type"], c["status"]) == ("Ready", "True") for c in pod.get("status", {}).get("conditions", ())
    )


def spread():
    """Return the demo Deployment with anti-affinity, so that each node runs one replica."""
    tree = demo.deployment()
    term = {"labelSelector": {"matchLabels": {"app": "demo"}}, "topologyKey": "kubernetes.io/hostname"}
    tree["spec"]["template"]["spec"]["affinity"] = {
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}
    }
    return tree


def test_service_balances_across_pods_on_two_nodes(lab):
    address = lab.api().json("GET", "/api/v1/namespaces/default/services/demo")["spec"]["clusterIP"]

    def answering(node):
        return [
            page.split()[-1] for page in TrafficSource(lab, node).ask("get", *[f"http://{address}/"] * 10)
        ]

    for node in lab.names:
        eventually(lambda node=node: set(answering(node)) == set(lab.names), f"both pods respond on {node}")
        assert sorted(answering(node)) == ["node1"] * 5 + ["node2"] * 5


@pytest.mark.long
def test_partitioned_node_keeps_its_containers_and_becomes_ready_again(lab):
    before = {
        node: pod["status"]["containerStatuses"][0]["containerID"] for node, pod in pods_of(lab).items()
    }
    lab.link("node1", "down")
    eventually(lambda: not lab.api().node_ready("node1"), "node1 is NotReady", seconds=100)
    lab.link("node1", "up")
    eventually(lambda: lab.api().node_ready("node1"), "node1 is Ready again", seconds=100)
    after = {node: pod["status"]["containerStatuses"][0]["containerID"] for node, pod in pods_of(lab).items()}
    assert after == before


def test_root_user_on_a_node_can_inspect_and_restart_local_pods_but_not_label_them(lab):
    def on_board(*args, path=BIN):
        """Run edgekube on the node. It uses kubectl if `path` is the directory that contains kubectl."""
        command = ["env", "-u", "KUBECONFIG", "HOME=/run/home", f"PATH={path}", str(BIN / "edgekube"), *args]
        # The lab shares the host's files. After `make up`, the node would find the host's kubeconfig and act
        # as a server.
        hidden = f'[ ! -d {LOCAL.parent} ] || mount -t tmpfs none {LOCAL.parent}; exec "$@"'
        done = lab.run("node1", ["unshare", "--mount", "sh", "-c", hidden, "sh", *command])
        return done.stdout + done.stderr

    name = pods_of(lab)["node1"]["metadata"]["name"]
    restarts = pods_of(lab)["node1"]["status"]["containerStatuses"][0]["restartCount"]
    shown = on_board("get", "pods", path="")
    assert [row.split()[:3] for row in shown.splitlines()[1:]] == [[name, "1/1", "Running"]], shown
    assert on_board("exec", name, "--", "sh", "-c", "echo moo | tee /proc/1/fd/1") == "moo\n"
    eventually(lambda: "moo" in on_board("logs", name), "the log contains the line")
    assert "Forbidden" in on_board("label", "pod", name, "a=b")
    assert "deleted" in on_board("delete", "pod", name)
    eventually(
        lambda: "Restarting the pod" in on_board("describe", "pod", name), "an event reports the restart"
    )

    def is_restarted():
        pod = pods_of(lab)["node1"]
        return ready(pod) and pod["status"]["containerStatuses"][0]["restartCount"] > restarts

    eventually(is_restarted, "the pod is running again")


def test_node_stays_ready_and_replaces_pod_despite_latency_and_packet_loss(lab):

    lab.latency("node1", 60)
    lab.loss("node1", 5)
    try:
        before = pods_of(lab)["node1"]["metadata"]
        lab.api().call("DELETE", f"/api/v1/namespaces/default/pods/{before['name']}")
        eventually(
            lambda: (
                "node1" in pods_of(lab)
                and pods_of(lab)["node1"]["metadata"]["uid"] != before["uid"]
                and ready(pods_of(lab)["node1"])
            ),
            "a replacement pod is ready",
            seconds=100,
        )
        assert lab.api().node_ready("node1")
    finally:
        lab.latency("node1", 0)
        lab.loss("node1", 0)


def test_node_starts_pods_from_disk_when_booting_without_server(lab):

    eventually(
        lambda: "node2" in pods_of(lab) and ready(pods_of(lab)["node2"]),
        "the pod on node2 is ready",
        seconds=100,
    )
    restarts = pods_of(lab)["node2"]["status"]["containerStatuses"][0]["restartCount"]
    lab.cut_power("node2")
    lab.start_node("node2", plugged=False)
    podman_ps = ["podman", "--url", "unix:///run/edgekube-node/podman.sock", "ps", "-q", "--no-trunc"]

    def containers():
        return lab.run("node2", podman_ps).stdout.split()

    running = eventually(containers, "the container is running again")
    assert len(running) == 1
    lab.plug("node2")
    eventually(lambda: lab.api().node_ready("node2"), "node2 is Ready again", seconds=100)
    eventually(
        lambda: (
            ready(pods_of(lab)["node2"])
            and pods_of(lab)["node2"]["status"]["containerStatuses"][0]["containerID"]
            == f"podman://{running[0]}"
        ),
        "the server reports the same container ID",
        seconds=100,
    )
    assert containers() == running
    assert pods_of(lab)["node2"]["status"]["containerStatuses"][0]["restartCount"] == restarts + 1


def test_demo_service_is_reachable_from_outside_the_cluster(lab):
    output = []
    assert demo.run_in_lab(lab, output.append).url == "http://10.50.0.10:30080/"
    assert output[-1].startswith("Service demo responds: Hello from demo-")

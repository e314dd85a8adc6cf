"""Tests cells on a lab with three servers and two nodes, where each node uses a different hub."""

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import CORE, ControlPlane
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with running_lab(
        tmp_path_factory.mktemp("cells"), name="cells", servers=3, nodes=2, cells=True
    ) as cluster:
        control_plane = ControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.start_pods()
        yield control_plane


def cells_of(control_plane, node):
    """Return the servers whose hubs the node has connected to."""
    return [name for name in control_plane.names if f"node {node} connected" in control_plane.log(name)]


def assert_runs_new_pod(control_plane, node, name):
    spec = control_plane.call("", f"{CORE}/pods/{node}")["spec"]
    control_plane.call("", f"{CORE}/pods", "POST", {"metadata": {"name": name}, "spec": spec})
    eventually(
        lambda: control_plane.call("", f"{CORE}/pods/{name}")["status"]["phase"] == "Running",
        f"{name} runs",
        120,
    )


def test_pod_logs_and_services_and_metrics_work_when_nodes_connect_to_different_servers(control_plane):
    assert [cells_of(control_plane, node) for node in control_plane.lab.names] == [["server1"], ["server2"]]
    control_plane.wait_logs()
    eventually(
        lambda: {control_plane.ask_service() for _ in range(4)} == {b"node1\n", b"node2\n"},
        "both pods respond",
    )
    for name in control_plane.names:
        eventually(
            lambda name=name: (
                len(control_plane.call(name, "/apis/metrics.k8s.io/v1beta1/nodes")["items"]) == 2
            ),
            "usage",
        )


def test_node_connects_to_another_server_when_its_current_server_loses_power(control_plane):
    control_plane.lab.cut_power("server2")
    eventually(lambda: len(cells_of(control_plane, "node2")) > 1, "node2 is in another cell", 120)
    assert_runs_new_pod(control_plane, "node2", "moved")
    assert control_plane.containers() == control_plane.first_containers


def test_nodes_connected_to_different_servers_run_new_pods_after_the_leader_server_fails(control_plane):
    control_plane.lab.power("server2", "on")
    control_plane.wait_healthy()
    control_plane.lab.cut_power(control_plane.leader())
    eventually(
        lambda: control_plane.attempt("", f"{CORE}/events?limit=1"), "another server is the leader", 120
    )
    for node in control_plane.lab.names:
        assert_runs_new_pod(control_plane, node, f"later-{node}")
    assert control_plane.containers() == control_plane.first_containers

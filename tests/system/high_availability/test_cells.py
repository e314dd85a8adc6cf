"""Cells: three masters, and two nodes that two different hubs serve."""

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import CORE, Masters
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def masters(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("cells"), name="cells", masters=3, nodes=2, cells=True) as tools:
        made = Masters(tools)
        made.wait_healthy()
        made.start_pods()
        yield made


def cells_of(masters, node):
    """Return the masters whose hubs have had a node."""
    return [name for name in masters.names if f"node {node} connected" in masters.log(name)]


def runs_a_new_pod(masters, node, name):
    spec = masters.call("", f"{CORE}/pods/{node}")["spec"]
    masters.call("", f"{CORE}/pods", "POST", {"metadata": {"name": name}, "spec": spec})
    eventually(
        lambda: masters.call("", f"{CORE}/pods/{name}")["status"]["phase"] == "Running", f"{name} runs", 120
    )


def test_two_cells_are_one_cluster(masters):
    assert [cells_of(masters, node) for node in masters.lab.names] == [["master"], ["master2"]]
    masters.wait_logs()
    eventually(
        lambda: {masters.ask_service() for _ in range(4)} == {b"node1\n", b"node2\n"}, "both pods answer"
    )
    for name in masters.names:
        eventually(
            lambda name=name: len(masters.call(name, "/apis/metrics.k8s.io/v1beta1/nodes")["items"]) == 2,
            "usage",
        )


def test_the_boards_of_a_lost_cell_go_to_another(masters):
    masters.lab.cut_power("master2")
    eventually(lambda: len(cells_of(masters, "node2")) > 1, "node2 is in another cell", 120)
    runs_a_new_pod(masters, "node2", "moved")
    assert masters.containers() == masters.first_containers


def test_cells_outlast_their_leader(masters):
    masters.lab.power("master2", "on")
    masters.wait_healthy()
    masters.lab.cut_power(masters.leader())
    eventually(lambda: masters.attempt("", f"{CORE}/events?limit=1"), "another master leads", 120)
    for node in masters.lab.names:
        runs_a_new_pod(masters, node, f"later-{node}")
    assert masters.containers() == masters.first_containers

"""Two sites with the same private addresses behind NAT, and a Service over both."""

import pytest

from tests.support.e2e.traffic_sources import Place
from tests.support.e2e.two_sites import ALL, two_sites
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with two_sites(tmp_path_factory.mktemp("sites")) as made:
        yield made


def test_routes_lead_to_who_is_heard_and_not_to_a_stranger_at_that_address(world):
    eventually(
        lambda: "via 192.168.1.11 " in world.lab.run("node1", ["ip", "route"]).stdout, "node3 is heard"
    )
    assert "via 192.168.1.11 " not in world.lab.run("node2", ["ip", "route"]).stdout


def test_topology_keeps_traffic_at_home(world):
    world.wait_for("node1", "near", {"node1", "node3"})
    world.wait_for("node2", "near", {"node2"})
    world.wait_for("node1", "local", {"node1"})


def test_a_service_leads_to_both_sites(world):
    for node in sorted(ALL):
        world.wait_for(node, "web", ALL)
    print(world.lab.run("node1", ["sh", "-c", "ip -d link show ekwg; ip route"]).stdout)


def test_pods_keep_their_addresses_and_node_ports_lead_across(world):
    source = world.pods["node1"]
    target = world.pods["node2"]
    url = f"http://{target.address}:8080/cgi-bin/who"
    eventually(lambda: source.ask("get", url) == [f"node2 [::ffff:{source.address}]"], "node2 sees the pod")
    door = f"http://192.168.1.10:{world.services['web']['ports'][0]['nodePort']}/"
    eventually(lambda: set(Place(world.lab, "client2").ask("spread", door, 6)) == ALL, "all answer")


def test_the_tunnel_does_not_lead_to_the_board_itself(world):
    url = f"http://{world.pods['node2'].address.rpartition('.')[0]}.1:10256/livez"
    eventually(lambda: world.pods["node2"].ask("knock", 3, url) != [None], "its own pods get there")
    assert world.pods["node1"].ask("knock", 1, url) == [None]


def test_exec_reaches_the_right_one_of_two_boards_with_one_address(world):
    assert (
        world.cluster.kubectl("exec", world.pod_names["node2"], "--", "cat", "/www/index.html").strip()
        == "node2"
    )

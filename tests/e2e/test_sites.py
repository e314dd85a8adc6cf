"""Tests a Service that spans two sites behind NAT with the same private addresses."""

import pytest

from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.e2e.two_sites import ALL, two_sites
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with two_sites(tmp_path_factory.mktemp("sites")) as lab:
        yield lab


def test_pod_traffic_is_routed_without_tunnel_only_within_a_lan_even_if_lan_subnets_overlap(sites):
    eventually(
        lambda: "via 192.168.1.11 " in sites.lab.run("node1", ["ip", "route"]).stdout,
        "node1 has a direct route to node3",
    )
    assert "via 192.168.1.11 " not in sites.lab.run("node2", ["ip", "route"]).stdout


def test_same_zone_and_same_node_traffic_preferences_keep_traffic_on_the_local_lan(sites):
    sites.wait_for("node1", "near", {"node1", "node3"})
    sites.wait_for("node2", "near", {"node2"})
    sites.wait_for("node1", "local", {"node1"})


def test_service_reaches_backends_on_two_separate_lans(sites):
    for node in sorted(ALL):
        sites.wait_for(node, "web", ALL)
    print(sites.lab.run("node1", ["sh", "-c", "ip -d link show ekwg; ip route"]).stdout)


@pytest.mark.extended
def test_traffic_between_separate_lans_keeps_pod_source_addresses_and_node_ports_reach_all_backends(sites):
    source = sites.pods["node1"]
    target = sites.pods["node2"]
    url = f"http://{target.address}:8080/cgi-bin/who"
    eventually(
        lambda: source.ask("get", url) == [f"node2 [::ffff:{source.address}]"],
        "the pod on node2 sees the source pod's address",
    )
    node_port_url = f"http://192.168.1.10:{sites.services['web']['ports'][0]['nodePort']}/"
    eventually(
        lambda: set(TrafficSource(sites.lab, "client2").ask("spread", node_port_url, 6)) == ALL,
        "all backends respond through the NodePort",
    )


def test_wireguard_tunnel_between_lans_does_not_expose_ports_of_the_node_itself(sites):
    url = f"http://{sites.pods['node2'].address.rpartition('.')[0]}.1:10256/livez"
    eventually(
        lambda: sites.pods["node2"].ask("knock", 3, url) != [None], "a local pod reaches the node's port"
    )
    assert sites.pods["node1"].ask("knock", 1, url) == [None]


def test_exec_reaches_correct_node_when_two_nodes_have_the_same_address(sites):
    assert (
        sites.cluster.kubectl("exec", sites.pod_names["node2"], "--", "cat", "/www/index.html").strip()
        == "node2"
    )

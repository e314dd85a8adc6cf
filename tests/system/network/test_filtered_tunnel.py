"""Tests that a tunnel which opens, but carries no traffic, is reported."""

import pytest

from tests.support.e2e.two_sites import ALL, two_sites
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

# The short packets with which a node finds the relay still pass.
RULE = "udp dport 8883 udp length > 60 drop"
FILTER = f"table inet fault {{ chain f {{ type filter hook input priority -1; {RULE}; }}; }}"


def test_node_reports_a_firewall_that_filters_wireguard_until_it_is_removed(tmp_path_factory):
    with two_sites(tmp_path_factory.mktemp("sites")) as sites:

        def is_reported():
            sites.pods["node2"].ask("knock", 1, f"http://{sites.pods['node1'].address}:8080/")
            return "do not respond through" in sites.cluster.kubectl("get", "node", "node2", "-o", "json")

        sites.wait_for("node2", "web", ALL)
        assert not is_reported()
        assert sites.lab.run("server1", ["nft", FILTER]).returncode == 0
        eventually(is_reported, "the node reports the tunnel", 120, interval=2)
        assert sites.lab.run("server1", ["nft", "delete table inet fault"]).returncode == 0
        eventually(lambda: not is_reported(), "the problem ends", 120, interval=2)
        sites.wait_for("node2", "web", ALL)

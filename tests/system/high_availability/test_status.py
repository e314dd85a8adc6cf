"""Tests `edgekube status` on each of three servers, also without a leader."""

import pytest

from edgekube.lab.topology import virtual_ip
from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import ControlPlane
from tests.support.waiting import eventually


@pytest.mark.timeout(600)
def test_every_server_shows_the_same_problems_and_names_the_cause_of_a_lost_majority(tmp_path):
    with running_lab(tmp_path, name="ha-status", servers=3, nodes=1) as cluster:
        control_plane = ControlPlane(cluster)

        def wait_for(text, *servers):
            def is_shown():
                outputs = [control_plane.edgekube(each, "status").stdout for each in servers]
                return all(text in each for each in outputs)

            eventually(is_shown, f"the status contains {text}", seconds=120)

        wait_for("Everything is all right.", "server1", "server2", "server3")
        cluster.lab.power("server3", "off")
        wait_for("FAIL ServerNotResponding: Server server3", "server1", "server2")
        control_plane.edgekube("server2", "alert", "silence", "ServerNotResponding", "server/server3")
        wait_for("1 problem is silenced", "server1", "server2")
        cluster.lab.power("server1", "off")
        wait_for("FAIL ServerNotResponding: Server server1", "server2")


@pytest.mark.timeout(600)
def test_firewall_that_would_prevent_a_failover_is_reported_until_it_is_opened(tmp_path):
    with running_lab(tmp_path, name="ha-failover", servers=3, nodes=1) as cluster:
        control_plane = ControlPlane(cluster)

        def wait_for(text):
            eventually(
                lambda: text in control_plane.edgekube("server1", "status").stdout,
                f"the status contains {text}",
                seconds=120,
            )

        def set_firewall(name, *rules):
            chain = f"chain input {{ type filter hook input priority 0; {'; '.join(rules)}; }}"
            cluster.lab.run(name, ["nft", f"table ip fault {{ {chain}; }}"]).check_returncode()

        def open_firewalls():
            for name in faults:
                cluster.lab.run(name, ["nft", "delete table ip fault"]).check_returncode()
            wait_for("Everything is all right.")

        wait_for("Everything is all right.")
        node = cluster.lab.address("node1")
        first = cluster.lab.address("server1")
        faults = {
            "server1": (),
            "server2": (f"ip saddr {node} tcp dport 8883 drop",),
            "server3": (f"ip saddr {node} tcp dport 8883 drop", f"ip saddr {first} tcp dport 2379 drop"),
        }
        for name, rules in faults.items():
            set_firewall(name, *rules, f"ip daddr {virtual_ip(cluster.lab.options)} drop")
        wait_for("FAIL VirtualIpBlocked: Server server")
        wait_for("FAIL ServerPortBlocked: Server server3")
        wait_for("FAIL FailoverBlocked: Node node1 cannot switch to another server")
        open_firewalls()

        # The node keeps its connection, but could not open another one.
        for name in faults:
            set_firewall(name, f"ip saddr {node} tcp dport {{ 6443, 8883 }} tcp flags syn drop")
        wait_for("FAIL FailoverBlocked: Node node1 cannot switch to another server")
        open_firewalls()

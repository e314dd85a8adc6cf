"""Tests `edgekube status` on each of three servers, also without a leader."""

import pytest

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

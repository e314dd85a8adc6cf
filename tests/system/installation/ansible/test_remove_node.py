"""Tests the playbook `remove_node` against the simulated hosts of `tests.support.ansible_hosts`."""

import pytest

from tests.support.ansible_control_node import create_control_node, facts


@pytest.mark.timeout(600)
def test_node_with_volumes_is_removed_only_on_request(tmp_path):
    laptop = create_control_node(tmp_path)
    host = {"facts": facts("shed"), "board": {"volumes": ["shop/db"]}}
    assert not laptop.play("remove_node", host, "-e", "node=shed")
    assert "shed holds the data of these volumes: shop/db" in laptop.output
    assert laptop.server_commands() == ["edgekube node list --output=json"]

    assert laptop.play("remove_node", host, "-e", "node=shed edgekube_abandon_volumes=true")
    assert laptop.server_commands("node", "remove") == ["edgekube node remove shed --yes"]

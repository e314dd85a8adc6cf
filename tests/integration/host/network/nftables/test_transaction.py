"""Tests that a table is written again after another program has disabled it without deleting a rule."""

import subprocess

import pytest

from edgekube.host.network.nftables import tunnel_filter

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]

NODES = ("192.0.2.1", "192.0.2.2")


def nft(*arguments: str) -> str:
    return subprocess.check_output(["nft", *arguments], text=True, timeout=20)


@pytest.mark.parametrize(
    "damage", ["flush set ip edgekube-vxlan nodes", "add table ip edgekube-vxlan { flags dormant; }"]
)
def test_table_is_rewritten_only_if_it_has_lost_elements_or_is_dormant(damage):
    tunnel_filter.program(NODES)
    expected = nft("list", "ruleset")
    handles = nft("--handle", "list", "ruleset")
    tunnel_filter.ensure(NODES)
    assert nft("--handle", "list", "ruleset") == handles
    nft(damage)
    assert nft("list", "ruleset") != expected
    tunnel_filter.ensure(NODES)
    assert nft("list", "ruleset") == expected

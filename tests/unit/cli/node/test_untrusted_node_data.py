"""Tests that the name or address that a node reports cannot mislead an administrator's tools."""

import runpy

import pytest

from edgekube.cli.node import approve
from edgekube.cli.parsing import Parser, UsageError
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.attack("stolen board", "misleads the administrator's tools with false data")

CLAIMS = runpy.run_path(str(REPO_ROOT / "ansible/plugins/plugin_utils/node_claims.py"))


def node(name, address, **labels):
    return {"metadata": {"name": name, "labels": labels}, "status": {"addresses": [{"address": address}]}}


@pytest.mark.parametrize(
    ("name", "address"),
    [
        ("thief", "10.0.0.1"),
        ("thief", "10.0.0.2"),
        ("thief", "127.0.0.1"),
        ("thief", "::ffff:10.0.0.1"),
        ("thief", "-oProxyCommand=x"),
        ("server", "10.0.0.9"),
        ("localhost", "10.0.0.9"),
        ("10.0.0.2", "10.0.0.9"),
    ],
)
def test_ansible_inventory_skips_node_that_impersonates_another_machine(name, address):
    nodes = [
        node("pi0", "10.0.0.1", **{CLAIMS["CONTROL_PLANE"]: "true"}),
        node("pi1", "10.0.0.3"),
        node(name, address),
    ]
    assert CLAIMS["skip_reasons"](nodes, {"10.0.0.1", "10.0.0.2"}, reserved={"server"}).keys() == {name}


def test_approve_command_never_treats_arguments_after_a_double_dash_as_options():
    parser = Parser()
    approve.add(parser)
    assert parser.parse(["--replace", "--", "7AYU-7XXK"]).boards == ["7AYU-7XXK"]
    with pytest.raises(UsageError):
        parser.parse(["a", "--", "--replace"])


def test_ansible_inventory_ignores_the_address_of_a_tunneled_node_but_not_its_name():
    nodes = [node(name, "192.168.8.2") for name in ("shop1", "shop2", "localhost", "direct")]
    tunneled = {"shop1", "shop2", "localhost"}
    skipped = CLAIMS["skip_reasons"](nodes, set(), reserved=set(), tunneled=tunneled)
    assert skipped.keys() == {"localhost", "direct"}


@pytest.mark.parametrize(("label", "port"), [("2222", 2222), ("0", None), ("65536", None), ("22.x", None)])
def test_ansible_inventory_accepts_only_a_port_number_in_the_ssh_label(label, port):
    assert CLAIMS["tunnel_port"](node("shop1", "", **{"edgekube.io/ssh-port": label})) == port

"""What a board calls itself does not make an administrator's tools take it for another."""

import runpy

import pytest

from edgekube.cli.board import approve
from edgekube.cli.parsing import Parser, UsageError
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.attack("stolen board", "misleads the administrator's tools")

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
def test_the_inventory_leaves_out_who_passes_for_another_machine(name, address):
    nodes = [
        node("pi0", "10.0.0.1", **{CLAIMS["CONTROL_PLANE"]: "true"}),
        node("pi1", "10.0.0.3"),
        node(name, address),
    ]
    assert CLAIMS["skip_reasons"](nodes, {"10.0.0.1", "10.0.0.2"}, groups={"server"}).keys() == {name}


def test_what_follows_two_dashes_is_a_name_and_never_an_option():
    parser = Parser()
    approve.add(parser)
    assert parser.parse(["--replace", "--", "7AYU-7XXK"]).boards == ["7AYU-7XXK"]
    with pytest.raises(UsageError):
        parser.parse(["a", "--", "--replace"])

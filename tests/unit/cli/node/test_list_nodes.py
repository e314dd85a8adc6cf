"""Tests `edgekube node list` with a real API server."""

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from tests.support.dashboards import api_config, background, fleet, options, served, until

__all__ = ["api_config", "background", "fleet", "options", "served"]


async def test_list_shows_the_edgekube_version_of_the_selected_node(fleet, served, capsys):
    for name in ("barn", "shed"):
        await fleet.add(name)
    patch = {"metadata": {"annotations": {"edgekube.io/version": "0.2.0-7"}}}
    await fleet.client.patch(NODES, Key("", "shed"), patch)
    await until(lambda: any(board.version for board in fleet.boards))
    await served.edgekube("node", "list", "node/shed", "-o", "wide")
    header, row = map(str.split, capsys.readouterr().out.splitlines())
    assert row[header.index("VERSION")] == "0.2.0-7"

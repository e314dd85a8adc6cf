"""Tests `edgekube node list` with a real API server."""

import json
import re
import time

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


async def test_list_distinguishes_no_updates_from_unknown_updates(fleet, served, capsys):
    now = int(time.time())
    reports = {
        "a": {"count": 0, "listsTime": now, "rebootRequired": False},
        "b": {"count": 3, "manual": 2, "listsTime": now, "rebootRequired": True},
        "c": {},
    }
    for name, report in reports.items():
        await fleet.add(name, annotations={"edgekube.io/os-updates": json.dumps(report)})
    await until(lambda: sum(board.status == "Ready" for board in fleet.boards) == 3)
    await served.edgekube("node", "list")
    rows = [re.split(" {2,}", line)[3:5] for line in capsys.readouterr().out.splitlines()]
    assert rows == [
        ["UPDATES", "REBOOT"],
        ["0", "no"],
        ["3 (2 manual)", "required"],
        ["<unknown>", "<unknown>"],
    ]
    await served.edgekube("node", "list", "-o", "json")
    items = json.loads(capsys.readouterr().out)["items"]
    assert [each["securityUpdates"] for each in items] == [0, 3, None]
    assert not any(each["problems"] for each in items)

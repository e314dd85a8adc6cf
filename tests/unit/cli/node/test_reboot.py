"""Tests `edgekube node reboot` with a real API server."""

import asyncio

import pytest

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.cli.parsing import UsageError
from tests.support.dashboards import api_config, background, fleet, options, served
from tests.support.waiting import until

__all__ = ["api_config", "background", "fleet", "options", "served"]

SHED = Key("", "shed")


async def test_reboot_ends_with_a_new_boot_id_and_is_withdrawn_after_a_timeout(fleet, served, monkeypatch):
    async def requested_boot():
        return (await fleet.client.get(NODES, SHED)).metadata.annotations.get("edgekube.io/reboot")

    monkeypatch.setattr("edgekube.cli.node.reboot.POLL_SECONDS", 0.01)
    await fleet.add("shed")
    with pytest.raises(UsageError, match="did not come back"):
        await served.edgekube("node", "reboot", "shed", "--wait=1ms")
    assert not await requested_boot()

    command = asyncio.create_task(served.edgekube("node", "reboot", "node/shed", "--wait=1m"))
    await until(requested_boot)
    await fleet.client.patch(NODES, SHED, {"status": {"nodeInfo": {"bootID": "new"}}}, subresource="status")
    assert await command == 0

    offline = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
    await fleet.client.patch(NODES, SHED, offline, subresource="status")
    with pytest.raises(UsageError, match="is offline"):
        await served.edgekube("node", "reboot", "shed", "--wait=0")

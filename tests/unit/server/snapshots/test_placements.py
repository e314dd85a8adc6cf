"""Tests which changes of volumes cause a snapshot."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from edgekube.client.control.object_cache import ObjectCache
from edgekube.server.snapshots.placements import PlacementSnapshots
from tests.support.controllers.local_volumes import volume
from tests.support.tasks import running


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("changes", "count"),
    [
        ([volume(roles={"c": "Standby"})], 1),
        ([volume(epoch=6), volume(epoch=7)], 1),
        ([volume(epoch=6 + each) for each in range(20)], 2),
        ([volume(backupRequest="1")], 0),
        ([volume(roles={"a": "Deleted"})], 0),
    ],
)
async def test_changes_of_placement_share_few_snapshots(changes, count):
    volumes = ObjectCache()
    save = AsyncMock()
    async with running(PlacementSnapshots(volumes, save).run()):
        volumes.set(volume())
        volumes.synced.set()
        for each in changes:
            volumes.set(
                replace(each, metadata=replace(each.metadata, resource_version=f"1{each.spec.epoch}"))
            )
            await asyncio.sleep(3)
        await asyncio.sleep(200)
    assert save.await_count == count

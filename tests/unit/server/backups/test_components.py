"""Tests which changes the leader's loops react to before the next scheduled backup."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec
from edgekube.api.types import meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import Signal
from edgekube.server.backups import components
from tests.support.memory_backups import volume
from tests.support.tasks import running


@pytest.mark.looptime
async def test_new_placement_and_new_push_cause_a_backup_of_the_server(monkeypatch):
    monkeypatch.setattr(components, "ObjectWriter", Mock())
    monkeypatch.setattr(components.VolumeSchedule, "reconcile", AsyncMock(return_value=None))
    monkeypatch.setattr(components.ServerSchedule, "request_backup", request := Mock())
    volumes = ObjectCache([volume()])
    images = ObjectCache()
    volumes.synced.set()
    images.synced.set()
    settings = Mock(encoded=lambda: "", changed=Signal())
    parts = components.Components(
        Mock(), settings, volumes=volumes, snapshots=None, images=None, scheme=None, problems=None
    )
    pushed = PushedImage(
        metadata=meta_v1.ObjectMeta(name="app"), spec=PushedImageSpec(image="app", digest="1")
    )
    async with running(parts.schedules(volumes, images)()):
        for cache, changed, count in (
            (volumes, volume(), 0),
            (volumes, volume(primary="c"), 1),
            (images, pushed, 1),
        ):
            request.reset_mock()
            cache.set(changed)
            await asyncio.sleep(70)
            assert request.call_count == count


@pytest.mark.looptime
async def test_leader_checks_a_missing_backup_again(monkeypatch):
    monkeypatch.setattr(components, "ObjectWriter", Mock())
    monkeypatch.setattr(components, "DestinationConnection", MagicMock())
    monkeypatch.setattr(components.VolumeSchedule, "reconcile", AsyncMock(return_value=None))
    monkeypatch.setattr("edgekube.server.backups.last_backup.check", check := AsyncMock())
    missing = volume(backup={"missingSince": "2026-03-03T03:00:00Z"})
    volumes = ObjectCache([missing])
    images = ObjectCache()
    volumes.synced.set()
    images.synced.set()
    settings = Mock(encoded=lambda: "", changed=Signal())
    parts = components.Components(
        Mock(), settings, volumes=volumes, snapshots=None, images=None, scheme=None, problems=None
    )
    async with running(parts.schedules(volumes, images)()):
        await asyncio.sleep(61)
    assert [call.args[0] for call in check.call_args_list] == [missing]

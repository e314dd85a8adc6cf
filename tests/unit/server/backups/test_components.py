"""Tests which changes reach the destination before the next scheduled backup of the server."""

import asyncio
from unittest.mock import AsyncMock, Mock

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

"""Tests that a standby node downloads and keeps the images of a volume's pods."""

import asyncio
from contextlib import nullcontext
from inspect import signature
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.common.pod_spec import image_references
from edgekube.agent.kubelet.images.manager import ImageUnavailable, NodeImages
from edgekube.agent.kubelet.known_pods import KnownPods
from edgekube.agent.kubelet.standby_images import image_task
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.client.control.object_cache import ObjectCache
from tests.support.controllers.local_volumes import volume
from tests.support.kubelet.standby import running

pytestmark = pytest.mark.looptime

VOLUME = volume(standbyImages={"id": "standby", "images": ["db"]})


async def test_download_is_reported_until_it_succeeds_and_is_repeated_after_a_push():
    images = Mock(ensure=AsyncMock(side_effect=ImageUnavailable("ErrImagePull", "denied", retry_after=5)))
    images.retries = lambda: nullcontext(asyncio.Event())
    handle = Mock(volume=VOLUME, changes=lambda: nullcontext(asyncio.Event()))
    async with running(image_task(images, ObjectCache(), checks=None).run(handle)):
        await asyncio.sleep(20)
        assert "denied" in handle.report_images.call_args.args[0]
        images.ensure = AsyncMock()
        await asyncio.sleep(60)
        assert (handle.report_images.call_args.args, images.ensure.call_count) == (("",), 1)
        assert not images.ensure.call_args.kwargs["rules"].is_recovery, "the budgets must apply"
        images.pushed.resolve.return_value = "new push"
        await asyncio.sleep(20)
        assert images.ensure.call_count == 2


@pytest.mark.parametrize("is_running", [False, True])
async def test_unfinished_download_follows_the_metered_hours(is_running):
    async def pull(*_, **__):
        await asyncio.sleep(3600 if is_running else 0)
        raise ImageUnavailable("ErrImagePull", "deferred", retry_after=3600)

    images = NodeImages(**{name: Mock() for name in signature(NodeImages).parameters})
    images.ensure = AsyncMock(side_effect=pull)
    handle = Mock(volume=VOLUME, changes=lambda: nullcontext(asyncio.Event()))
    async with running(image_task(images, ObjectCache(), checks=None).run(handle)):
        await asyncio.sleep(20)
        images.ensure.reset_mock()
        images.defer_large_pulls("metered" if is_running else "")
        images.retry_downloads()
        await asyncio.sleep(1)
        images.ensure.assert_called()


async def test_images_count_as_used():
    cache = ClusterCache()
    cache.local_volumes.set(VOLUME)
    known = KnownPods(
        cache=cache, static=(), workers={}, containers=None, rollouts=Mock(loaded=None), offline_run=None
    )
    assert list(map(image_references, known.image_users())) == [{"db"}]

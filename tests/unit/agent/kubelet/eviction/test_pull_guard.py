"""Test that an image pull on a nearly full disk evicts no pod."""

import asyncio

import pytest

from edgekube.agent.kubelet.images.manager import ImageUnavailable, UpdateRules
from edgekube.agent.kubelet.rollouts.download import classify_error
from edgekube.api.edge.image_pins import ImagePin
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import NoRoomForImage
from edgekube.testing.runtime.runtime import FakeImages
from tests.support.kubelet.kubelet_harness import USAGE

pytestmark = pytest.mark.looptime

MB = 10**6
THRESHOLD = USAGE.disk_capacity // 20


async def start_large_pull(harness, pod_factory, monkeypatch, *, seconds, room_after_cleanup):
    """Run one pod, and add another whose pull takes 80 MB of the 10 MB that are left. Return the attempts."""
    harness.start()
    harness.put(pod_factory(name="old", uid="old"))
    await asyncio.sleep(5)
    attempts = []
    real_pull = FakeImages.pull

    async def pull(self, image, *arguments, **options):
        attempts.append(image)
        harness.board.set_stats(disk_available=harness.board.stats().disk_available - 80 * MB)
        if seconds:
            await asyncio.sleep(seconds)
        return await real_pull(self, image, *arguments, **options)

    async def remove_partial_downloads(_self):
        if room_after_cleanup:
            await asyncio.sleep(15)
            harness.board.set_stats(disk_available=THRESHOLD + room_after_cleanup)

    monkeypatch.setattr(FakeImages, "pull", pull)
    monkeypatch.setattr(FakeImages, "remove_partial_downloads", remove_partial_downloads)
    harness.board.set_stats(disk_available=THRESHOLD + 10 * MB)
    harness.put(pod_factory({"containers": [{"name": "main", "image": "large:1"}]}, name="new", uid="new"))
    return attempts


@pytest.mark.parametrize("seconds", [0, 30])
async def test_pull_that_does_not_fit_waits_for_room(harness, pod_factory, monkeypatch, seconds):
    attempts = await start_large_pull(
        harness, pod_factory, monkeypatch, seconds=seconds, room_after_cleanup=10 * MB
    )
    await asyncio.sleep(200)
    conditions = {(c.type, c.status) for node in harness.reporter.nodes for c in node.status.conditions}
    assert ("DiskPressure", "True") not in conditions
    assert [harness.reporter.last(uid).phase for uid in ("old", "new")] == ["Running", "Pending"]
    assert len(attempts) == 1
    assert any("needs more than 10 MB" in event.message for event in harness.reporter.events)
    harness.board.set_stats(disk_available=THRESHOLD + 100 * MB)
    await harness.until(lambda: harness.reporter.last("new").phase == "Running", 400)


async def test_pull_does_not_hide_disk_pressure_with_another_cause(harness, pod_factory, monkeypatch):
    await start_large_pull(harness, pod_factory, monkeypatch, seconds=3600, room_after_cleanup=0)
    await harness.until(lambda: harness.reporter.last("old").reason == "Evicted", 200)


def test_full_disk_blocks_a_download_and_does_not_fail_it():
    error = ImageUnavailable("ErrImagePull", "no room", retry_after=1)
    error.__cause__ = NoRoomForImage("no room")
    progress = classify_error(error, "large:1", missing_secret="")
    assert (progress.reason, progress.cause) == ("DownloadBlocked", "ImageDiskFull")


async def test_full_disk_does_not_keep_a_recovery_or_a_restart_from_a_present_image(harness):
    harness.start()
    container = core_v1.Container(name="main", image="example.org/app:1", image_pull_policy="Always")

    async def ensure(**options):
        return await harness.assembly._images.ensure(container, (), lambda *_: None, **options)

    present = await ensure()
    harness.board.set_stats(disk_available=THRESHOLD - MB)
    pin = ImagePin(image=container.image)
    assert (await ensure(rules=UpdateRules(pin=pin, is_download=True, is_recovery=True))).id == present.id
    assert (await ensure(before={present.id})).id == present.id
    with pytest.raises(ImageUnavailable, match="no room on the disk"):
        await ensure(rules=UpdateRules(is_download=True))


async def test_pull_is_repeated_once_soon_because_another_program_may_have_filled_the_disk(
    harness, pod_factory, monkeypatch
):
    attempts = await start_large_pull(
        harness, pod_factory, monkeypatch, seconds=30, room_after_cleanup=10 * MB
    )
    for _ in range(2):
        await asyncio.sleep(1000)
        assert len(attempts) == 2

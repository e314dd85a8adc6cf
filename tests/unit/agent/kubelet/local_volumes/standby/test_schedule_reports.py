"""Tests that a primary never reports a copy as newer than it is. Time is virtual."""

import asyncio
from unittest.mock import Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import schedule
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    CopyError,
    Disconnected,
    FullCopyInterrupted,
    snapshot_prefix,
)
from edgekube.agent.kubelet.local_volumes.standby.sender import CopyResult
from edgekube.api.edge.local_volumes import StandbyCopy, VolumePlacement, VolumeTransition
from tests.support.kubelet.standby import Handle, running

pytestmark = pytest.mark.looptime


class Primary(Handle):
    """A volume whose copies end when the test calls `finish`. The wall clock always shows 01:00."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.attempts = asyncio.Queue()
        self.has_snapshots = True
        self.is_copy_missing = False
        self.sender = Mock(return_value=self)
        monkeypatch.setattr(schedule, "Sender", self.sender)
        monkeypatch.setattr(schedule, "time", Mock(time=lambda: 3600))

    def scheduling(self):
        return running(schedule.CopyScheduler(None, None).run(self))

    async def copy(self, _siblings, **_options):
        self.attempts.put_nowait(outcome := asyncio.Future())
        return await outcome

    async def finish(self, error=None, *, age=0, **fields):
        async with asyncio.timeout(600):
            outcome = await self.attempts.get()
        if error:
            outcome.set_exception(error)
        else:
            outcome.set_result(CopyResult(data_at=asyncio.get_running_loop().time() - age, **fields))
        await asyncio.sleep(0.5)
        return next(iter(self.standbys), None)


@pytest.fixture
def primary(tmp_path, monkeypatch):
    return Primary(tmp_path, monkeypatch)


async def test_copy_is_final_only_if_it_has_succeeded_and_began_after_the_pods_had_stopped(primary):
    primary.pods = {"uid": ""}
    primary.update(handover="move")
    async with primary.scheduling():
        await asyncio.sleep(1)
        primary.pods = {}
        assert (await primary.finish()).handover == ""
        assert primary.attempts.qsize() == 1, "the stopped pods must not wait for the next interval"
        assert (await primary.finish(CopyError("failed"))).handover == ""
        assert (await primary.finish()).handover == "move"


@pytest.mark.parametrize(
    ("error", "attempts"), [(CopyError("failed"), 1), (OSError("failed"), 1), (Disconnected("failed"), 4)]
)
async def test_failed_copy_is_reported_with_the_time_of_the_last_good_data(primary, error, attempts):
    async with primary.scheduling():
        assert await primary.finish(age=120) == StandbyCopy(node="standby", time="1970-01-01T00:58:00Z")
        assert (await primary.finish(age=60, was_unchanged=True)).is_current
        for _ in range(attempts):
            report = await primary.finish(error)
        assert report == StandbyCopy(node="standby", time="1970-01-01T00:59:00Z", error="failed")
        primary.is_copy_missing = True
        assert (await primary.finish(error)).time == ""
        assert await primary.finish() == StandbyCopy(node="standby", time="1970-01-01T01:00:00Z")


@pytest.mark.parametrize("role", ["Retired", "Deleted"])
async def test_only_current_standbys_receive_the_data(primary, role):
    async with primary.scheduling():
        await primary.finish()
        primary.update(placements=(VolumePlacement(node="standby", path="", role=role),))
        await asyncio.sleep(600)
        assert (primary.standbys, primary.attempts.qsize(), primary.sender.call_count) == ((), 0, 1)


async def test_full_copy_that_keeps_starting_again_is_reported_and_slowed_down(primary):
    async with primary.scheduling():
        assert await primary.finish(FullCopyInterrupted("interrupted")) is None
        await asyncio.sleep(200)
        assert "from the beginning" in (await primary.finish(FullCopyInterrupted("interrupted"))).error
        await asyncio.sleep(100)
        assert primary.attempts.empty()
        assert "from the beginning" in (await primary.finish(Disconnected("no route"))).error
        await primary.finish()
        assert (await primary.finish(CopyError("failed"))).error == "failed"


@pytest.mark.parametrize("is_moved", [False, True])
async def test_pause_after_a_lack_of_space_is_reported_until_it_ends_or_the_volume_moves(primary, is_moved):
    async with primary.scheduling():
        await primary.finish()
        primary.space.paused_until[snapshot_prefix("standby")] = asyncio.get_running_loop().time() + 1000
        primary.space.early_copies += 1
        primary.update()
        await asyncio.sleep(1)
        assert "the disk of primary became too full" in primary.standbys[0].error
        await asyncio.sleep(800)
        if is_moved:
            primary.update(transition=VolumeTransition(action="Move", from_node="primary", to_node="standby"))
        await asyncio.sleep(1)
        assert primary.attempts.qsize() == is_moved
        assert not (await primary.finish()).error

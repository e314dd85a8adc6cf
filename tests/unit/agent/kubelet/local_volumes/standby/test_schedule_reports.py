"""Tests that a primary never reports a copy as newer than it is. Time is virtual."""

import asyncio
import contextlib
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
from tests.support.tasks import running as running_tasks

pytestmark = pytest.mark.looptime

MOVE = VolumeTransition(action="Move", from_node="primary", to_node="standby")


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


async def test_only_a_successful_copy_is_confirmed_with_the_moment_of_its_data(primary):
    primary.confirm_copy = Mock()
    started_at = asyncio.get_running_loop().time()
    async with primary.scheduling():
        await primary.finish(age=120)
        await primary.finish(CopyError("failed"))
    primary.confirm_copy.assert_called_once_with("standby", pytest.approx(started_at - 120))


async def test_reported_time_advances_only_with_new_data(primary):
    async with primary.scheduling():
        await primary.finish(age=120)
        assert (await primary.finish(age=60, was_unchanged=True)).time == "1970-01-01T00:58:00Z"
        assert (await primary.finish()).time == "1970-01-01T01:00:00Z"


async def test_slow_copy_starts_early_enough_to_end_within_the_interval(primary):
    async with primary.scheduling():
        await asyncio.sleep(50)
        await primary.finish(age=50)
        await asyncio.sleep(145)
        assert primary.attempts.qsize() == 1
        await primary.finish(was_unchanged=True)
        await asyncio.sleep(195)
        assert primary.attempts.qsize() == 1, "a quick check does not make the next copy faster"


async def test_earlier_failures_do_not_count_after_a_successful_copy(primary):
    async with primary.scheduling():
        for _ in range(4):
            await primary.finish(FullCopyInterrupted("interrupted"))
        assert primary.standbys[0].error
        await primary.finish()
        assert not (await primary.finish(Disconnected("no route"))).error


@pytest.mark.parametrize("cause", ["early copy", "end of a pause"])
async def test_extra_copy_does_not_lead_to_constant_copying(primary, cause):
    if cause == "end of a pause":
        primary.space.paused_until[snapshot_prefix("standby")] = asyncio.get_running_loop().time() + 1
    async with primary.scheduling():
        if cause == "early copy":
            await primary.finish()
            primary.space.early_copies += 1
            primary.update()
        await primary.finish()
        primary.update()
        await asyncio.sleep(100)
        assert primary.attempts.empty()


@pytest.fixture
def log(primary, tmp_path):
    """Provide a second volume of the pod. Only the loop of the first volume starts copies."""
    log = Handle(tmp_path, "log")
    log.has_snapshots = True
    log.must_keep_copy_on = lambda _node: True
    primary.siblings = lambda: [log]
    return log


async def test_loop_of_a_volume_ends_only_after_its_sibling_has_stopped_reading_it(primary, log):
    events = []

    async def copy(_siblings, **_options):
        events.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(5)
            events.append("stopped")

    primary.copy = copy
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(primary)), running_tasks(scheduler.run(log)) as (task,):
        await asyncio.sleep(10)
        task.cancel()
        await asyncio.wait([task], timeout=60)
        assert (task.done(), events) == (True, ["started", "stopped"])
        await asyncio.sleep(10)
        assert events == ["started", "stopped"]


@pytest.mark.parametrize("reason", ["no standby", "former standby", "move"])
async def test_volume_is_copied_alone_only_if_its_sibling_will_not_follow_with_a_snapshot(
    primary, log, reason
):
    changes = {
        "no standby": {"placements": ()},
        "former standby": {"placements": (VolumePlacement(node="standby", path="", role="Deleted"),)},
        "move": {"transition": MOVE},
    }
    log.has_snapshots = False
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(primary)), running(scheduler.run(log)):
        await asyncio.sleep(10)
        assert primary.attempts.empty()
        (primary if reason == "move" else log).update(**changes[reason])
        assert (await primary.finish()).time
        assert not log.standbys


async def test_volume_that_joins_a_pod_waits_for_the_running_copy_of_its_sibling(primary, log):
    log.must_keep_copy_on = lambda _node: False
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(log)):
        await asyncio.sleep(1)
        async with running(scheduler.run(primary)):
            await asyncio.sleep(100)
            assert primary.attempts.qsize() == 1
            assert await primary.finish() is None
            assert (await primary.finish()).time


async def test_handover_does_not_discard_the_progress_of_a_running_copy(primary):
    async with primary.scheduling():
        await asyncio.sleep(1)
        primary.update(transition=MOVE, handover="move")
        await asyncio.sleep(1)
        assert primary.attempts.qsize() == 1
        assert [(await primary.finish()).handover for _ in range(2)] == ["", "move"]


async def test_final_copy_leaves_a_full_queue_together_with_its_sibling(primary, log, tmp_path):
    others = [Handle(tmp_path, name) for name in "ab"]
    for each in others:
        each.has_snapshots = True
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(primary)), running(scheduler.run(log)):
        await primary.finish()
        async with running_tasks(*map(scheduler.run, others)):
            await asyncio.sleep(300)
            assert primary.attempts.qsize() == 2
            primary.update(transition=MOVE, handover="move")
            await asyncio.sleep(1)
            assert primary.attempts.qsize() == 3


@pytest.mark.parametrize(
    ("spec", "seconds"),
    [({}, 30), ({"copy_interval_seconds": 60}, 6), ({"transition": MOVE}, 0), ({"handover": "move"}, 0)],
)
async def test_most_urgent_volume_limits_the_wait_for_heavy_jobs(primary, log, monkeypatch, spec, seconds):
    monkeypatch.setattr(schedule, "heavy_job", job := Mock(wraps=schedule.heavy_job))
    log.update(**spec)
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(primary)), running(scheduler.run(log)):
        await primary.finish()
    job.assert_called_once_with(wait_seconds=seconds)


async def test_final_copy_starts_again_at_once_if_a_sibling_interrupts_it(primary, log):
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(primary)), running(scheduler.run(log)):
        await primary.finish()
        primary.update(transition=MOVE, handover="move")
        interrupted = await primary.attempts.get()
        log.update(placements=())
        await asyncio.sleep(2)
        assert (interrupted.cancelled(), primary.attempts.qsize()) == (True, 1)


async def test_final_copy_keeps_its_place_while_it_waits(primary, log, monkeypatch):
    @contextlib.asynccontextmanager
    async def slow_job(**_options):
        await asyncio.sleep(5)
        yield

    monkeypatch.setattr(schedule, "heavy_job", slow_job)
    primary.update(transition=MOVE, handover="move")
    scheduler = schedule.CopyScheduler(None, None)
    async with running(scheduler.run(primary)), running(scheduler.run(log)):
        assert (await primary.finish()).handover == "move"

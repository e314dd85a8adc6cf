"""Tests what the primary reports about real copies."""

import asyncio

import pytest

from edgekube.agent.kubelet.local_volumes.standby.schedule import CopyScheduler
from tests.support.kubelet.standby import running
from tests.support.waiting import until


def scheduling(pair):
    return running(CopyScheduler(pair.peers("primary"), pair.snapshotter).run(pair.primary))


async def reported(pair, condition):
    return await until(lambda: next(filter(condition, pair.primary.standbys), None), seconds=60)


@pytest.mark.root
@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image", "directory"])
async def test_handover_is_reported_only_for_a_copy_after_the_pods_have_stopped(pair):
    pair.primary.pods = {"uid": ""}
    pair.primary.update(handover="move")
    async with scheduling(pair):
        assert not (await reported(pair, lambda copy: copy.time)).handover
        (pair.data / "file").write_text("last write")
        pair.primary.pods = {}
        pair.primary.update()
        await reported(pair, lambda copy: copy.handover == "move")
        assert (pair.newest / "file").read_text() == "last write"
        pair.primary.update(placements=pair.primary.volume.spec.placements[:1])
        await until(lambda: not pair.primary.standbys)


@pytest.mark.root
@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image"])
async def test_report_is_stable_while_idle_and_keeps_the_time_during_an_outage(stopped_pair):
    pair = stopped_pair
    pair.primary.update(copy_interval_seconds=1)
    async with scheduling(pair):
        async with pair.receiving():
            idle = await reported(pair, lambda copy: copy.is_current)
            await asyncio.sleep(2)
            assert pair.primary.standbys == (idle,)
        failed = await reported(pair, lambda copy: copy.error)
        assert "cannot connect" in failed.error
        assert failed.time >= idle.time
        assert not failed.is_current
        async with pair.receiving():
            assert not (await reported(pair, lambda copy: copy.is_current)).error

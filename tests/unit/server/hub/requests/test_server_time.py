"""Tests that a node without a hardware clock gets the time from its server."""

import asyncio
import time

import pytest

from edgekube.agent.link.time_sync import TimeSync, plan
from edgekube.lib.filesystem.checked import StateFile
from edgekube.protocol.wire import ServerTime
from edgekube.testing.board import FakeClock
from tests.support.file_damage import flip_bit
from tests.support.tasks import running
from tests.support.waiting import until

DAY = 86400


@pytest.mark.parametrize(
    ("now", "server", "step"),
    [
        pytest.param(0, ServerTime(9000, False, 1), 9001, id="forward by any server"),
        pytest.param(9003, ServerTime(9000, True, 1), 0, id="not within the round trip"),
        pytest.param(9901, ServerTime(9000, True, 1), -900, id="back by a server with NTP"),
        pytest.param(9901, ServerTime(9000, False, DAY), -900, id="back by a server with a long uptime"),
        pytest.param(9901, ServerTime(9000, False, 1), 0, id="not back by a server that has just booted"),
        pytest.param(9901, ServerTime(4000, True, DAY), 0, id="never behind the known time"),
    ],
)
def test_server_time_may_advance_the_node_clock_but_only_a_trusted_server_may_set_it_back(now, server, step):
    assert plan(now, server, round_trip=2, known=5000) == step


@pytest.mark.parametrize("offset", [-20_000 * DAY, 400 * DAY])
async def test_node_restores_the_time_last_synced_from_the_server_when_it_boots_offline(
    cluster, tmp_path, offset
):
    clock = FakeClock(offset=offset)
    file = tmp_path / "clock"
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        time_sync = TimeSync(clock, link, file=file, marker=tmp_path / "marker")
        assert not time_sync.is_trusted()
        await time_sync.reconcile()
        assert time_sync.is_trusted()
        assert (tmp_path / "marker").exists() == (await link.requests.server_time()).is_synchronized
    assert abs(clock.offset) < 60
    clock = FakeClock(offset=-time.time())
    async with running(TimeSync(clock, link, file=file).run()):
        await until(lambda: abs(clock.offset) < 60)
    flip_bit(file, 1)
    clock = FakeClock(offset=-1000 * DAY)
    async with running(TimeSync(clock, link, file=file).run()):
        await asyncio.sleep(0)
    assert clock.offset == -1000 * DAY, "a damaged file should not set the clock"


async def test_time_sync_does_not_change_ntp_synchronized_clock(cluster, tmp_path):
    clock = FakeClock(offset=-DAY, synchronized=True)
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        await TimeSync(clock, link, file=tmp_path / "clock").reconcile()
    assert clock.offset == -DAY


@pytest.mark.looptime
async def test_idle_node_saves_the_time_only_with_other_writes_and_at_shutdown(tmp_path):
    async def saved_day_after_two_days():
        clock.offset += 2 * DAY
        await asyncio.sleep(1000)
        return round((file.load() - time.time()) / DAY)

    clock = FakeClock(synchronized=True)
    file = StateFile(tmp_path / "clock", int)
    written = [4096]
    async with running(TimeSync(clock, None, file=file.path, written_bytes=lambda: sum(written)).run()):
        await asyncio.sleep(1)
        assert await saved_day_after_two_days() == 0
        written.append(4096)
        assert await saved_day_after_two_days() == 4
        assert await saved_day_after_two_days() == 4
        # The time at shutdown is derived from the last check, because the clock may be wrong since then.
        clock.offset += 400 * DAY
    assert round((file.load() - time.time()) / DAY) == 6

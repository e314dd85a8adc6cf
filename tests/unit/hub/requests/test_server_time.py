"""A board without a clock takes the time from its server."""

import subprocess
import sys
import time

import pytest

from edgekube.board.clock import FakeClock
from edgekube.node.time_sync import TimeSync, plan
from edgekube.transport.wire import ServerTime
from tests.support.tasks import running
from tests.support.waiting import until

DAY = 86400


@pytest.mark.parametrize(
    ("now", "server", "step"),
    [
        pytest.param(0, ServerTime(9000, False, 1), 9001, id="forward by any server"),
        pytest.param(9003, ServerTime(9000, True, 1), 0, id="not within the round trip"),
        pytest.param(9901, ServerTime(9000, True, 1), -900, id="back by a server with NTP"),
        pytest.param(9901, ServerTime(9000, False, DAY), -900, id="back by one that has run for long"),
        pytest.param(9901, ServerTime(9000, False, 1), 0, id="not back by one that has just booted"),
        pytest.param(9901, ServerTime(4000, True, DAY), 0, id="never behind the known time"),
    ],
)
def test_the_clock_is_stepped(now, server, step):
    assert plan(now, server, round_trip=2, known=5000) == step


@pytest.mark.parametrize("offset", [-20_000 * DAY, 400 * DAY])
async def test_a_board_takes_the_time_and_has_it_after_a_boot_without_the_server(world, tmp_path, offset):
    clock = FakeClock(offset=offset)
    file = tmp_path / "clock"
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: world.settled("n1"))
        await TimeSync(clock, link, file=file, marker=tmp_path / "marker").reconcile()
        assert (tmp_path / "marker").exists() == (await link.requests.server_time()).is_synchronized
    assert abs(clock.offset) < 60
    clock = FakeClock(offset=-time.time())
    async with running(TimeSync(clock, link, file=file).run()):
        await until(lambda: abs(clock.offset) < 60)


async def test_a_clock_that_ntp_keeps_is_left_alone(world, tmp_path):
    clock = FakeClock(offset=-DAY, synchronized=True)
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: world.settled("n1"))
        await TimeSync(clock, link, file=tmp_path / "clock").reconcile()
    assert clock.offset == -DAY


@pytest.mark.root
def test_a_sandbox_does_not_set_its_hosts_clock():
    code = "from edgekube.board.clock import LinuxClock; LinuxClock().step(0)"
    # Without the capability, so that a failure of this test does no harm either.
    sandbox = ("unshare", "--pid", "--fork", "setpriv", "--bounding-set", "-sys_time")
    said = subprocess.run([*sandbox, sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "the clock of this container's host" in said.stderr

"""Test when copies are made, and what the primary reports."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import rsync, schedule
from edgekube.agent.kubelet.local_volumes.standby.protocol import Channel, Disconnected
from edgekube.agent.kubelet.local_volumes.standby.schedule import CopyScheduler, plan_pause, plan_retry
from edgekube.agent.kubelet.local_volumes.standby.sender import CopyResult
from edgekube.api.edge.local_volumes import VolumeTransition
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, supervise
from tests.support.kubelet.standby import Handle, running
from tests.support.loops import BreakableSupervisor
from tests.support.waiting import until


def test_next_copy_ends_within_the_interval_even_if_it_takes_twice_as_long():
    pause = plan_pause(CopyResult(data_at=100), now=105, interval=300, copy_seconds=20)
    assert 350 < 105 + pause + 40 < 400


@pytest.mark.parametrize(("error", "pauses"), [(Disconnected(), [1, 2, 60]), (OSError(), [5, 200, 3600])])
def test_long_copy_that_keeps_failing_is_repeated_less_and_less_often(error, pauses):
    assert [plan_retry(error, failures=n, interval=300, wasted_seconds=200) for n in (1, 2, 9999)] == pauses


def protected(folder, name="data"):
    handle = Handle(folder, name)
    handle.has_snapshots = True
    return handle


@pytest.fixture
def hanging(monkeypatch):
    """Make each copy hang after a volume was reported as current, and return a list of those volumes."""
    volumes = []

    class Sender:
        def __init__(self, handle, _node, **_dependencies):
            self.handle = handle
            self.attempts = 0

        async def copy(self, _siblings, **_options):
            self.attempts += 1
            reports = self.handle.standbys
            if any(each.is_current for each in reports):
                volumes.append(self.handle)
                await asyncio.Event().wait()
            return CopyResult(data_at=asyncio.get_running_loop().time(), was_unchanged=self.attempts > 1)

    monkeypatch.setattr(schedule, "Sender", Sender)
    monkeypatch.setattr(schedule, "plan_pause", lambda *_result, **_times: 0)
    return volumes


@pytest.mark.attack("pod", "makes its copies hang, to stop the standby copies of other namespaces")
async def test_hanging_copies_of_one_namespace_do_not_stop_those_of_another(hanging, tmp_path):
    scheduler = CopyScheduler(None, None)
    async with contextlib.AsyncExitStack() as stack:

        async def start(name, namespace):
            handle = protected(tmp_path, name)
            handle.update(claim_namespace=namespace)
            await stack.enter_async_context(running(scheduler.run(handle)))
            return handle

        for number in range(5):
            await start(f"hostile-{number}", "hostile")
        await until(lambda: len(hanging) == 2)
        other = await start("other", "shop")
        await until(lambda: other.standbys)


@pytest.mark.looptime
async def test_plain_directory_is_copied_only_to_the_target_of_a_move(hanging, tmp_path):
    handle = Handle(tmp_path)
    async with running(CopyScheduler(None, None).run(handle)):
        await asyncio.sleep(10)
        assert not handle.standbys
        handle.update(transition=VolumeTransition(action="Move", from_node="primary", to_node="standby"))
        await until(lambda: handle.standbys)


@pytest.mark.looptime
@pytest.mark.parametrize("path", ["copies", "copies/standby"])
async def test_copy_stops_counting_as_current_when_its_loop_is_restarted(hanging, tmp_path, path):
    handle = protected(tmp_path)
    scheduler = CopyScheduler(None, None)
    supervisor = BreakableSupervisor(Problems())
    with supervisor.supervising():
        async with running(supervise(Component("copies", lambda: scheduler.run(handle)))):
            await until(lambda: hanging)
            handle.report_standbys = report = Mock(wraps=handle.report_standbys)
            await supervisor.break_loop(path, crash=True)
            await until(lambda: len(hanging) == 2)
    assert [call.args[0][0].is_current for call in report.call_args_list] == [False, False, True]


@pytest.mark.looptime
async def test_copying_resumes_after_the_connection_breaks_during_a_pass(tmp_path, monkeypatch):
    incoming = asyncio.StreamReader()
    process = Mock(stdout=asyncio.StreamReader(), stderr=asyncio.StreamReader(), communicate=AsyncMock())
    process.stdin.wait_closed = AsyncMock()

    async def copy(_siblings, **_options):
        if not incoming.at_eof():
            await rsync.send(Channel(incoming, None, peer_key=""), tmp_path)
        return CopyResult(data_at=asyncio.get_running_loop().time())

    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=process))
    monkeypatch.setattr(schedule, "Sender", Mock(return_value=Mock(copy=copy)))
    handle = protected(tmp_path)
    problems = Problems()
    with BreakableSupervisor(problems).supervising():
        async with running(CopyScheduler(None, None).run(handle)):
            await asyncio.sleep(1)
            assert not handle.standbys
            incoming.feed_eof()
            await until(lambda: handle.standbys and handle.standbys[0].time)
            process.kill.assert_called_once()
            assert not problems.current, "the loop must survive without the help of the supervisor"


@pytest.mark.looptime
async def test_copy_keeps_its_moment_while_the_standby_promotes_another_volume(tmp_path, hanging):
    handle = protected(tmp_path)
    handle.must_keep_copy_on = lambda _node: True
    async with running(CopyScheduler(None, None).run(handle)):
        await asyncio.sleep(10)
        assert not handle.standbys
        handle.must_keep_copy_on = lambda _node: False
        await until(lambda: hanging)


@pytest.mark.looptime
@pytest.mark.parametrize(("target", "is_copied"), [("standby", True), ("other", False)])
async def test_only_the_final_copy_of_a_move_leaves_a_full_queue(hanging, tmp_path, target, is_copied):
    scheduler = CopyScheduler(None, None)
    *others, moved = (protected(tmp_path, name) for name in ("first", "second", "moved"))
    async with running(scheduler.run(others[0])), running(scheduler.run(others[1])):
        await until(lambda: len(hanging) == 2)
        async with running(scheduler.run(moved)):
            moved.update(transition=VolumeTransition(action="Move", from_node="primary", to_node=target))
            await asyncio.sleep(10)
            assert not moved.standbys
            moved.update(handover="7")
            await asyncio.sleep(10)
            assert [each.handover for each in moved.standbys] == ["7"] * is_copied


@pytest.mark.looptime
async def test_slow_attempts_do_not_delay_the_report_of_a_lost_connection(tmp_path, monkeypatch):
    class Sender:
        is_copy_missing = False

        def __init__(self, _handle, _node, **_dependencies):
            pass

        async def copy(self, _siblings, **_options):
            await asyncio.sleep(40)
            raise Disconnected("no response")

    monkeypatch.setattr(schedule, "Sender", Sender)
    handle = protected(tmp_path)
    async with running(CopyScheduler(None, None).run(handle)):
        await asyncio.sleep(45)
        assert not handle.standbys
        await asyncio.sleep(45)
        assert handle.standbys[0].error == "no response"

"""Tests that a fenced pod runs only while it has a lease and a guard process. Time is virtual.

The lease lasts 100 seconds. The guard kills the pod after 80, and its 25 seconds of grace begin after 55.
"""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.offline.fencing import FenceDependencies, PodFence
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor
from edgekube.protocol.base import Disconnected
from tests.support.controllers.local_volumes import pod
from tests.support.tasks import running

pytestmark = pytest.mark.looptime


class Node:
    """A node with one fenced pod. `stopped` has the grace period while the pod must not run."""

    def __init__(self, folder, *, is_running=False, **spec):
        self.stopped = {}
        self.worker = Mock(
            pod=pod(lease=100, terminationGracePeriodSeconds=600, **spec),
            running=is_running,
            finished=False,
            state=Mock(final=None),
            suspensions=self.stopped,
            suspend=Mock(side_effect=lambda grace, holder, **_: self.stopped.update({holder: grace})),
            resume=lambda holder: self.stopped.pop(holder, None),
        )
        self.renew = AsyncMock(return_value=["db"])
        self.start_guard = AsyncMock()
        self.events = Mock()
        self.fence = PodFence(
            FenceDependencies(self.renew, self.start_guard),
            folder=folder,
            containers=Mock(),
            events=self.events,
            errors=ObjectErrors(),
        )
        self.fence.add(self.worker)


@pytest.mark.parametrize("fault", ["offline", "not granted", "no guard", "no file"])
async def test_pod_starts_only_with_a_lease_that_the_guard_enforces(tmp_path, monkeypatch, fault):
    node = Node(tmp_path)
    assert node.stopped
    async with running(node.fence.run()):
        with monkeypatch.context() as patch:
            faults = {
                "offline": (node.renew, "side_effect", Disconnected("offline")),
                "not granted": (node.renew, "return_value", ["other"]),
                "no guard": (node.start_guard, "side_effect", OSError()),
                "no file": (
                    "edgekube.agent.kubelet.offline.fencing.write_unsynced",
                    Mock(side_effect=OSError()),
                ),
            }
            patch.setattr(*faults[fault])
            await asyncio.sleep(5)
        assert node.stopped
        for _ in range(40):
            await asyncio.sleep(3)
            assert not node.stopped


async def test_lease_counts_from_the_request_and_leaves_time_to_stop_the_pod(tmp_path):
    async def respond_late():
        node.renew.side_effect = Disconnected("offline")
        return await asyncio.sleep(30, ["db"])

    start = asyncio.get_running_loop().time()
    node = Node(tmp_path)
    node.renew.side_effect = respond_late
    async with running(node.fence.run()):
        await asyncio.sleep(54)
        assert (node.stopped, float((tmp_path / "db").read_text())) == ({}, pytest.approx(start + 80))
        await asyncio.sleep(2)
        assert node.stopped == {"fence": 25}
        assert node.worker.suspend.call_args.kwargs["reason"] == "LeaseExpired"
        assert (tmp_path / "db").exists()


async def test_valid_lease_is_checked_only_after_a_renewal(tmp_path):
    node = Node(tmp_path)
    node.worker.resume = Mock()
    async with running(node.fence.run()):
        await asyncio.sleep(60)
    assert node.worker.resume.call_count == node.renew.await_count == 3


@pytest.mark.parametrize(("remaining", "is_stopped"), [(26, False), (24, True), (None, False)])
async def test_restart_of_the_agent_neither_extends_a_lease_nor_stops_a_pod(tmp_path, remaining, is_stopped):
    if remaining:
        (tmp_path / "db").write_text(str(asyncio.get_running_loop().time() + remaining))
    assert bool(Node(tmp_path, is_running=True).stopped) is is_stopped


@pytest.mark.parametrize(
    ("policy", "is_running", "fails"),
    [("Never", True, True), ("OnFailure", True, True), ("Always", True, False), ("Never", False, False)],
)
async def test_interrupted_job_does_not_count_as_finished(tmp_path, policy, is_running, fails):
    (tmp_path / "db").write_text("0")
    assert Node(tmp_path, is_running=is_running, restartPolicy=policy).worker.terminate.called is fails


async def test_pod_that_is_added_later_does_not_wait_for_the_timer_of_a_longer_lease(tmp_path):
    (tmp_path / "db").write_text(str(asyncio.get_running_loop().time() + 9999))
    node = Node(tmp_path)
    node.renew.side_effect = Disconnected("offline")
    later = Node(tmp_path / "absent", is_running=True)
    later.worker.pod = replace(later.worker.pod, metadata=replace(later.worker.pod.metadata, uid="later"))
    async with running(node.fence.run()):
        await asyncio.sleep(1)
        node.fence.add(later.worker)
        await asyncio.sleep(56)
    assert (bool(node.stopped), bool(later.stopped)) == (False, True)


async def test_failing_guard_is_reported_until_it_starts(tmp_path):
    node = Node(tmp_path)
    node.start_guard.side_effect = OSError("damaged")
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(node.fence.run()):
            await asyncio.sleep(10)
            [problem] = problems.current
            assert problem.message == "The helper program fence_guard keeps failing: damaged"
            node.start_guard.side_effect = None
            await asyncio.sleep(3)
            assert not problems.current


async def test_new_pod_gets_its_lease_at_once_on_a_node_that_renews_none(tmp_path):
    node = Node(tmp_path, is_deleted=True)
    later = Node(tmp_path)
    async with running(node.fence.run()):
        await asyncio.sleep(1)
        node.renew.assert_not_called()
        node.fence.add(later.worker)
        await asyncio.sleep(0.1)
    assert not later.stopped


@pytest.mark.parametrize("ending", ["finished", "state.final"])
async def test_lease_ends_with_its_pod(tmp_path, ending):
    node = Node(tmp_path)
    async with running(node.fence.run()):
        await asyncio.sleep(1)
        assert (tmp_path / "db").exists()
        node.worker.configure_mock(active=False, **{ending: True})
        await asyncio.sleep(60)
    assert (node.renew.call_count, (tmp_path / "db").exists()) == (1, False)


async def test_expired_lease_is_reported_once_and_counts_as_a_disruption(tmp_path):
    node = Node(tmp_path, is_running=True, restartPolicy="Never")
    node.renew.side_effect = Disconnected("offline")
    async with running(node.fence.run()):
        await asyncio.sleep(100)
    (event,) = node.events.pod_event.mock_calls
    assert (event.args[1], event.kwargs["warning"]) == ("NodeOffline", True)
    assert node.worker.terminate.call_args.args[0].disrupted


async def test_guard_does_not_count_as_failing_while_no_lease_is_granted(tmp_path):
    node = Node(tmp_path)
    node.start_guard.side_effect = OSError("damaged")
    async with running(node.fence.run()):
        for granted, reasons in (([], set()), (["db"], {"FailedFencing"})):
            node.events.reset_mock()
            node.renew.return_value = granted
            await asyncio.sleep(3)
            events = node.events.pod_event.mock_calls
            assert {each.args[1] for each in events if each.kwargs["warning"]} == reasons

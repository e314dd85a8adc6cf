"""Tests trials during which the node loses its connection to the server. Time is virtual."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.rollouts.connection import ConnectionChecks
from edgekube.agent.kubelet.rollouts.plan import Connection
from edgekube.api.edge.pod_rollouts import SWITCHED
from tests.support.kubelet.updates import NEW, OLD, announcing, app_pod, on_trial, replacing
from tests.support.tasks import running

pytestmark = pytest.mark.looptime


async def begin(node, is_connected, *, in_place=False, **fields):
    """Start a switch, and return the UID of the pod that reports it."""
    node.hooks = KubeletHooks(reaches_server=lambda: asyncio.sleep(0.1, is_connected()))
    await node.run_pod(announcing(app_pod("old", OLD), NEW))
    if in_place:
        node.put(on_trial(announcing(app_pod("old", NEW), NEW), checks_connection=True))
        return "old"
    node.put(replacing(app_pod("new", NEW), **{"checks_connection": True} | fields))
    return "new"


@pytest.mark.parametrize("method", [{}, {"in_place": True}, {"overlap": True}])
async def test_version_fails_when_going_back_has_twice_restored_the_connection(node, method):
    await begin(node, lambda: NEW not in node.machine.running(), **method)
    await node.until(lambda: "UpdateRolledBack" in node.reporter.reasons(), 200)
    await node.runs_only(OLD, 5)
    assert sum(NEW in images for images in node.machine.history) == 2
    assert all(OLD in images for images in node.machine.history) is ("overlap" in method)


async def test_outages_that_outlast_the_trial_are_no_failure(node):
    is_connected = True
    uid = await begin(node, lambda: is_connected)
    for _ in range(2):
        await node.runs_only(NEW)
        is_connected = False
        await node.runs_only(OLD, 45)
        await asyncio.sleep(160)
        assert (node.condition(uid, SWITCHED)[1], node.machine.running()) == ("Postponed", {OLD})
        is_connected = True
    await asyncio.sleep(100)
    assert node.machine.running() == {OLD}
    await node.reach(uid, SWITCHED, "Committed")


@pytest.mark.parametrize(("checks_connection", "image"), [(True, OLD), (False, NEW)])
async def test_only_a_rollback_begins_without_the_server(node, checks_connection, image):
    await begin(node, lambda: False, checks_connection=checks_connection)
    await asyncio.sleep(15)
    assert node.machine.running() == {image}


@pytest.mark.parametrize(
    ("is_up", "after_ten_seconds"),
    [(True, Connection(response_age=1, up_seconds=11)), (False, Connection(down_seconds=10))],
)
async def test_results_from_before_a_long_gap_do_not_count(is_up, after_ten_seconds):
    checks = ConnectionChecks(lambda: asyncio.sleep(0, is_up), lambda: None)
    task = asyncio.create_task(checks.run())

    async def observe_after(seconds):
        await asyncio.sleep(seconds)
        return checks.observe(asyncio.get_running_loop().time(), is_urgent=False)

    try:
        for _ in range(2):
            assert await observe_after(100) == Connection()
            await observe_after(10.01)
            assert await observe_after(1) == pytest.approx(after_ten_seconds, abs=0.1)
    finally:
        task.cancel()


@pytest.mark.parametrize(
    ("is_up", "is_urgent", "requests"), [(True, True, 60), (True, False, 6), (False, True, 6)]
)
async def test_checks_are_frequent_only_while_a_connected_node_waits_for_one(is_up, is_urgent, requests):
    reaches_server = AsyncMock(return_value=is_up)
    checks = ConnectionChecks(reaches_server, lambda: None)
    async with running(checks.run()):
        for _ in range(600):
            checks.observe(asyncio.get_running_loop().time(), is_urgent=is_urgent)
            await asyncio.sleep(0.1)
    assert reaches_server.await_count == pytest.approx(requests, rel=0.1)


async def test_slow_reconnection_counts_against_the_version(node):
    """The connection returns 100 seconds after the new version has stopped."""
    is_connected = True
    await begin(node, lambda: is_connected)
    for _ in range(2):
        await node.runs_only(NEW)
        is_connected = False
        await node.runs_only(OLD, 45)
        await asyncio.sleep(100)
        is_connected = True
    await node.until(lambda: "UpdateRolledBack" in node.reporter.reasons())

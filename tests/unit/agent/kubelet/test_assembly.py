"""Test that each of the kubelet's loops resumes its work after a failure. Time is virtual."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.offline.fencing import FenceDependencies
from edgekube.api.edge.offline_policy import STOP, WHEN_OFFLINE
from edgekube.api.edge.pod_rollouts import UPDATE_READY
from edgekube.api.resource import key_of
from edgekube.host.network.base import NetworkError
from edgekube.protocol.base import Disconnected
from tests.support.kubelet.kubelet_harness import make_pod
from tests.support.kubelet.updates import NEW, OLD, UpdatingNode, announcing, app_pod

pytestmark = pytest.mark.looptime
PROBED = {"readinessProbe": {"exec": {"command": ["check"]}, "periodSeconds": 5, "failureThreshold": 1}}


@pytest.fixture
async def node(tmp_path):
    node = UpdatingNode(tmp_path)
    yield node
    await node.stop()
    node.machine.power_off()
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("crash", [False, True])
async def test_every_loop_comes_back_and_restarts_no_container(node, crash):
    renew = AsyncMock(return_value={"fenced"})
    node.hooks = KubeletHooks(fence=FenceDependencies(renew, AsyncMock()))
    probe = node.machine.programs["check"] = AsyncMock(return_value=0)
    node.machine.pull_errors[NEW] = "manifest unknown"
    pod = announcing(app_pod("app", OLD, container=PROBED), NEW)
    await node.run_pod(pod)
    await node.run_pod(make_pod(name="fenced", uid="fenced", annotations={WHEN_OFFLINE: STOP}))
    await node.until(lambda: node.supervisor.find("kubelet/orphans"), 600)
    containers = node.containers()
    subscriptions = len(node.cache.pods._handlers), len(node.cache.nodes._handlers)
    paths = node.supervisor.paths()
    assert set(paths) > {
        "kubelet/pods/default/app",
        "kubelet/probes/main-readiness",
        "kubelet/rollouts/downloads/default/app",
        "kubelet/fence/enforce",
    }

    for path in paths:
        await node.supervisor.break_loop(path, crash=crash)
        await node.until(lambda: sorted(each.path for each in node.supervisor.loops) == sorted(paths))
    node.loop_failures.history.clear()

    assert node.containers() == containers
    assert (len(node.cache.pods._handlers), len(node.cache.nodes._handlers)) == subscriptions
    probe.return_value = 1
    await node.until(lambda: node.condition("app", "Ready")[0] == "False")
    node.go_online()
    renew.side_effect = Disconnected("offline")
    await node.reach("app", UPDATE_READY, "Downloaded")
    await node.runs_only(OLD)
    await node.run_pod(app_pod("later", NEW))
    node.delete(pod)
    await node.until(lambda: "app" in node.reporter.gone)


@pytest.mark.parametrize("path", ["kubelet", "kubelet/pods"])
async def test_changes_of_pods_during_a_restart_are_applied_afterward(node, path):
    removed = app_pod("removed", OLD)
    deleted = app_pod("deleted", OLD)
    await node.run_pod(removed)
    await node.run_pod(deleted)
    node.supervisor.find(path).task.cancel()
    await asyncio.sleep(0.1)
    node.loop_failures.history.clear()
    node.cache.pods.delete(key_of(removed))
    node.delete(deleted)
    node.put(app_pod("added", NEW))
    await node.runs_only(NEW, 30)


async def test_pod_starts_after_its_worker_has_failed_during_the_network_setup(node, monkeypatch):
    attach = node.network.attach
    attaching = asyncio.Event()

    async def attach_slowly(*args, **options):
        attaching.set()
        await asyncio.sleep(5)
        return await attach(*args, **options)

    monkeypatch.setattr(node.network, "attach", attach_slowly)
    node.start()
    node.put(app_pod("app", OLD))
    await attaching.wait()
    await node.supervisor.break_loop("kubelet/pods/default/app", crash=True)
    node.loop_failures.history.clear()
    await node.runs_only(OLD, 30)
    assert [each.uid for each in await node.network.list()] == ["app"]


async def test_worker_is_canceled_even_if_its_network_setup_fails_at_the_same_time(node, monkeypatch):
    async def fail(_uid):
        try:
            await asyncio.Event().wait()
        finally:
            raise NetworkError("interrupted")

    monkeypatch.setattr(node.network, "reserve", reserve := AsyncMock(side_effect=fail))
    node.start()
    node.put(app_pod("app", OLD))
    await node.until(lambda: reserve.called)
    monkeypatch.undo()
    await node.supervisor.break_loop("kubelet/pods/default/app", crash=False)
    node.loop_failures.history.clear()
    await node.runs_only(OLD, 30)

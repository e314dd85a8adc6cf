"""Tests that the agent reports the cause of a container's failure in the pod's status."""

import asyncio
from itertools import pairwise

import pytest

from edgekube.api.helpers.conditions import find_condition
from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.testing.runtime.runtime import FakeContainers, FakeImages
from tests.support.kubelet.pulled_images import runs

pytestmark = pytest.mark.looptime


def cause(harness):
    statuses = harness.reporter.statuses.get("uid-web")
    found = statuses and find_condition(statuses[-1].conditions, "cause.edgekube.io/main")
    return found.reason if found else ""


def start(harness, pod_factory, container=(), **spec):
    harness.start()
    pod = pod_factory({"containers": [{"name": "main", "image": "app:1", **dict(container)}], **spec})
    harness.put(pod)
    return pod


def host_path(path, kind=""):
    return {"volumes": [{"name": "v", "hostPath": {"path": str(path), "type": kind}}]}


@pytest.mark.parametrize(
    ("expected", "container", "spec"),
    [
        ("ImageNotFound", {"image": "x509:1"}, {}),
        ("PullSecretMissing", {"image": "x509:1"}, {"imagePullSecrets": [{"name": "login"}]}),
        ("SecretMissing", {"envFrom": [{"secretRef": {"name": "timeout"}}]}, {}),
        ("ConfigMapMissing", {}, {"volumes": [{"name": "v", "configMap": {"name": "secret"}}]}),
        ("RunsAsRoot", {"securityContext": {"runAsNonRoot": True}}, {}),
        ("DeviceDisconnected", {}, host_path("/dev/zigbee", "CharDevice")),
        ("DeviceDisconnected", {}, host_path("/dev/tty/usb")),
        ("HostPathMissing", {}, host_path("/is not connected", "Directory")),
    ],
)
async def test_cause_is_reported_without_a_status_report_of_its_own(
    harness, pod_factory, expected, container, spec
):
    harness.machine.pull_errors["x509:1"] = "no such tag"
    start(harness, pod_factory, container, **spec)
    await harness.until(lambda: cause(harness) == expected)
    await asyncio.sleep(15)
    for old, new in pairwise(harness.reporter.statuses["uid-web"]):
        assert old.container_statuses != new.container_statuses or old.conditions[:4] != new.conditions[:4]


async def test_container_waits_for_a_host_path_that_has_disappeared(harness, pod_factory, tmp_path):
    (stick := tmp_path / "stick").touch()
    pod = start(harness, pod_factory, **host_path(stick, "File"))
    await harness.until(lambda: runs(harness, pod))
    stick.unlink()
    harness.machine.end(harness.containers()[0].id, 1)
    await harness.until(lambda: cause(harness) == "HostPathMissing")
    stick.touch()
    await harness.until(lambda: runs(harness, pod) and not cause(harness))


async def test_only_a_repeated_exit_is_reported_for_a_running_container(harness, pod_factory):
    start(harness, pod_factory)
    for expected in ("", "", "CrashLoopBackOff"):
        await asyncio.sleep(200)
        assert cause(harness) == expected
        harness.machine.end(harness.containers()[-1].id, 1)


@pytest.mark.parametrize(("code", "last"), [(1, "CrashLoopBackOff"), (0, "")])
async def test_third_crash_is_reported_although_the_back_off_was_reset(harness, pod_factory, code, last):
    start(harness, pod_factory)
    for expected in ("", "", "", last):
        await asyncio.sleep(620)
        assert cause(harness) == expected
        harness.machine.end(harness.containers()[-1].id, code)


async def test_pod_that_its_node_stops_repeatedly_is_not_in_a_crash_loop(harness, pod_factory):
    start(harness, pod_factory)
    for _ in range(2):
        await asyncio.sleep(30)
        (worker,) = harness.kubelet.workers.values()
        worker.suspend(1, holder="fence", reason="LeaseExpired")
        await asyncio.sleep(5)
        status = harness.reporter.statuses["uid-web"][-1]
        assert find_condition(status.conditions, "Ready").reason == "LeaseExpired"
        assert status.container_statuses[0].state.waiting is None
        worker.resume("fence")


@pytest.mark.parametrize(("has_begun", "expected"), [(True, {"PodSuspended"}), (False, set())])
async def test_stop_that_is_called_off_does_not_look_like_a_crash(harness, pod_factory, has_begun, expected):
    start(harness, pod_factory, {"image": "fake/stubborn"})
    await asyncio.sleep(30)
    (worker,) = harness.kubelet.workers.values()
    statuses = harness.reporter.statuses["uid-web"]
    earlier = len(statuses)
    worker.suspend(10, holder="move")
    if has_begun:
        await asyncio.sleep(5)
    worker.resume("move")
    await asyncio.sleep(30)
    stopped = [each for each in statuses[earlier:] if each.container_statuses[0].state.terminated]
    assert {find_condition(each.conditions, "Ready").reason for each in stopped} == expected
    assert worker.ready
    assert not worker.state.suspension_reason


def fail_to_stop(monkeypatch, container_id):
    """Make each attempt to stop one container fail after five seconds, and leave it running."""
    original = FakeContainers.stop

    async def stop(self, container, *, grace):
        if container == container_id:
            await asyncio.sleep(5)
            raise ContainerRuntimeError("the container cannot be stopped")
        await original(self, container, grace=grace)

    monkeypatch.setattr(FakeContainers, "stop", stop)


@pytest.mark.parametrize(("is_withdrawn", "expected"), [(True, ""), (False, "PodSuspended")])
async def test_failed_stop_keeps_its_reason_unless_it_was_called_off(
    harness, pod_factory, monkeypatch, is_withdrawn, expected
):
    start(harness, pod_factory)
    await asyncio.sleep(30)
    (worker,) = harness.kubelet.workers.values()
    (container,) = harness.containers()
    fail_to_stop(monkeypatch, container.id)
    worker.suspend(10, holder="move")
    await asyncio.sleep(2)
    if is_withdrawn:
        worker.resume("move")
    await asyncio.sleep(30)
    assert worker.ready
    assert worker.state.suspension_reason == expected

    statuses = harness.reporter.statuses["uid-web"]
    earlier = len(statuses)
    harness.machine.end(container.id, 1)
    await asyncio.sleep(30)
    reasons = {find_condition(each.conditions, "Ready").reason for each in statuses[earlier:]}
    assert (expected or "ContainersNotReady") in reasons
    worker.resume("move")
    await harness.until(lambda: worker.ready)


@pytest.mark.parametrize("resume_after_seconds", [2, 5.2], ids=["during the stop", "before its retry"])
async def test_stop_that_is_called_off_and_fails_for_one_container_does_not_look_like_a_crash_of_another(
    harness, pod_factory, monkeypatch, resume_after_seconds
):
    start(harness, pod_factory, containers=[{"name": name, "image": "app:1"} for name in ("a", "b")])
    await asyncio.sleep(30)
    (worker,) = harness.kubelet.workers.values()
    fail_to_stop(monkeypatch, harness.containers()[0].id)
    statuses = harness.reporter.statuses["uid-web"]
    earlier = len(statuses)
    worker.suspend(10, holder="move")
    await asyncio.sleep(resume_after_seconds)
    worker.resume("move")
    await asyncio.sleep(30)
    stopped = [
        each for each in statuses[earlier:] if any(one.state.terminated for one in each.container_statuses)
    ]
    assert {find_condition(each.conditions, "Ready").reason for each in stopped} == {"PodSuspended"}
    assert worker.ready
    assert not worker.state.suspension_reason


async def test_slow_pull_is_reported_until_the_container_runs(harness, pod_factory, monkeypatch):
    async def pull(_self, image, _credentials, **_options):
        await asyncio.sleep(100)
        return harness.machine.add_image(image)

    monkeypatch.setattr(FakeImages, "pull", pull)
    pod = start(harness, pod_factory, {"image": "large:1"})
    await harness.until(lambda: cause(harness) == "PodStarting", seconds=40)
    await harness.until(lambda: runs(harness, pod) and not cause(harness), seconds=100)

"""Tests the switch from a pod to its successor in a kubelet with fake adapters. Time is virtual."""

import asyncio
import errno
import os
import time

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.devices.manager import DeviceAllocation, DeviceOffer
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.api.edge.pod_rollouts import SWITCHED, MaintenanceWindow
from edgekube.api.helpers.pod_phases import is_victim_of_full_disk
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.checked import StateFile, copy_of
from tests.support.kubelet.updates import (
    CRASHING,
    MIN_READY_SECONDS,
    NEVER_READY,
    NEW,
    OLD,
    READY_TIMEOUT_SECONDS,
    announcing,
    app_pod,
    replacing,
)

pytestmark = pytest.mark.looptime
ALWAYS = {"imagePullPolicy": "Always"}
TOKEN = {"volumes": [{"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]}
HOST_PORT = {"ports": [{"containerPort": 80, "hostPort": 8080}]}


async def begin(node, image=NEW, *, old=None, new=None, spec=None, overlap=False):
    """Run the pod `old`, send its successor `new`, and return the successor."""
    await node.run_pod(announcing(app_pod("old", OLD, container=old, spec=spec), image))
    successor = replacing(app_pod("new", image, container=new, spec=spec), overlap=overlap)
    node.put(successor)
    return successor


async def rolled_back(node):
    """Wait until the successor has failed and the predecessor is ready again, and return the cause."""
    await node.until(
        lambda: "new" in node.reporter.statuses and node.reporter.last("new").phase == "Failed", 400
    )
    await node.until(lambda: node.condition("old", "Ready")[0] == "True")
    assert (node.reporter.last("new").reason, node.machine.running()) == ("RolledBack", {OLD})
    return node.reporter.last("new").message


def never_both(node):
    return all(len(running) < 2 for running in node.machine.history)


async def test_successor_replaces_its_predecessor_and_is_committed_when_it_has_stayed_ready(node):
    await begin(node)
    await node.runs_only(NEW)
    await asyncio.sleep(MIN_READY_SECONDS - 1)
    assert node.condition("new", SWITCHED)[:2] == ("False", "Trial")
    await node.reach("new", SWITCHED, "Committed", seconds=5)
    assert node.condition("new", SWITCHED)[0] == "True"
    node.delete(app_pod("old", OLD))
    await node.until(lambda: node.reporter.gone == ["old"])
    node.cache.pods.delete(key_of(app_pod("old", OLD)))
    await asyncio.sleep(5)
    assert node.machine.history == [{OLD}, set(), {NEW}]
    assert [each for each in node.reporter.reasons() if each.startswith("Update")] == [
        "UpdateTrialStarted",
        "UpdateCommitted",
    ]
    await node.reboot()
    await node.runs_only(NEW)


@pytest.mark.parametrize(
    ("image", "container", "cause"),
    [
        (CRASHING, {}, "The new version restarted 3 times. Container main exited with code 7 (Error)."),
        (NEW, NEVER_READY, "within 120 seconds. Container main is running, but it is not ready."),
        (NEW, {"envFrom": [{"configMapRef": {"name": "absent"}}]}, 'configmap "absent" not found'),
    ],
)
async def test_node_goes_back_without_server_and_registry(node, image, container, cause):
    spec = {"volumes": [{"name": "cache", "emptyDir": {}}, *TOKEN["volumes"]]}
    await begin(node, image, old=ALWAYS, new=ALWAYS | container, spec=spec)
    (volume,) = node.config().pods_dir.glob("*_old/.volumes/cache")
    (volume / "file").write_text("kept")
    await node.reach("new", SWITCHED, "Trial")
    node.go_offline()
    assert cause in await rolled_back(node)
    assert (volume / "file").read_text() == "kept"
    # The server sends only the phase of a terminated pod.
    successor = node.cache.pods.get(key_of(app_pod("new", image)))
    node.put(replace(successor, status=core_v1.PodStatus(phase="Failed")))
    await node.reboot()
    await node.runs_only(OLD)
    assert all(status.reason == "RolledBack" for status in node.reporter.statuses.get("new", ()))
    assert never_both(node)


async def test_crash_shortly_before_the_commit_restarts_the_required_time(node):
    await begin(node)
    await node.runs_only(NEW)
    await asyncio.sleep(MIN_READY_SECONDS - 2)
    node.machine.end(next(info.id for info in node.containers() if info.image == NEW), 1)
    await asyncio.sleep(MIN_READY_SECONDS - 2)
    assert node.condition("new", SWITCHED)[1] == "Trial"
    await node.reach("new", SWITCHED, "Committed")


@pytest.mark.parametrize("image", [NEW, pytest.param(CRASHING, marks=pytest.mark.extended)])
@pytest.mark.parametrize("events", [1, 2, 3, 5])
async def test_offline_reboot_at_any_step_ends_with_one_working_version(node, image, events):
    """The node reboots after the given number of container starts and exits, or after the commit."""
    await begin(node, image, old=ALWAYS, new=ALWAYS, spec=TOKEN)
    async with asyncio.timeout(100):
        while len(node.machine.history) < events and node.condition("new", SWITCHED)[1] != "Committed":
            await asyncio.sleep(0 if events < 4 else 1)
    has_started = any(info.image == image for info in node.containers())
    node.go_offline()
    await node.reboot()
    await asyncio.sleep(READY_TIMEOUT_SECONDS)
    assert node.machine.running() == ({NEW} if has_started and image == NEW else {OLD})
    node.go_online()
    if image == NEW:
        await node.reach("new", SWITCHED, "Committed")
    else:
        await rolled_back(node)
    assert never_both(node)


async def test_agent_restart_during_the_trial_restarts_no_container(node):
    await begin(node)
    await node.runs_only(NEW)
    await node.stop()
    node.start()
    await node.reach("new", SWITCHED, "Committed")
    assert node.machine.history == [{OLD}, set(), {NEW}]


async def test_node_goes_back_after_the_third_reboot_in_one_trial(node):
    await begin(node, new=NEVER_READY)
    for _ in range(3):
        await asyncio.sleep(5)
        assert node.machine.running() == {NEW}
        await node.reboot()
    assert "rebooted 3 times" in await rolled_back(node)
    assert never_both(node)


async def test_deleting_a_committed_successor_resumes_the_predecessor(node):
    successor = await begin(node)
    await node.reach("new", SWITCHED, "Committed")
    node.delete(successor)
    await node.runs_only(OLD)
    assert never_both(node)


async def test_successor_is_an_ordinary_pod_when_its_predecessor_is_deleted(node):
    await node.run_pod(app_pod("old", "fake/stubborn"))
    node.put(replacing(app_pod("new", NEW, container=NEVER_READY)))
    await node.reach("new", SWITCHED, "Waiting")
    node.delete(app_pod("old", OLD))
    await node.runs_only(NEW)
    await asyncio.sleep(2 * READY_TIMEOUT_SECONDS)
    assert (node.condition("new", SWITCHED)[1], node.machine.running()) == ("", {NEW})
    assert never_both(node)


@pytest.mark.attack("user", "stops another pod by naming it as a predecessor")
async def test_successor_cannot_stop_a_pod_without_its_consent_or_in_another_namespace(node):
    old = app_pod("old", OLD)
    await node.run_pod(announcing(old, NEW, update_id="other"))
    node.put(replacing(app_pod("new", NEW)))
    assert "is not marked for this update" in await node.reach("new", SWITCHED, "Waiting")
    foreign = replacing(app_pod("foreign", "example.org/foreign"), update_id="other")
    await node.run_pod(replace(foreign, metadata=replace(foreign.metadata, namespace="elsewhere")))
    await asyncio.sleep(30)
    assert all(OLD in running and NEW not in running for running in node.machine.history)
    node.put(announcing(old, NEW))
    await node.reach("new", SWITCHED, "Committed")


async def test_successor_that_arrives_late_waits_for_the_window_and_for_the_server(node):
    start, end = (time.strftime("%H:%M", time.localtime(node.now() + each)) for each in (240, 600))
    window = MaintenanceWindow(hours=f"{start}-{end}")
    await node.run_pod(announcing(app_pod("old", OLD), NEW, window=window))
    node.reporter.offline = True
    node.put(replacing(app_pod("new", NEW, spec=TOKEN)))
    await node.until(lambda: "failed to fetch token" in node.condition("new", SWITCHED)[2])
    node.reporter.offline = False
    await node.until(lambda: window.hours in node.condition("new", SWITCHED)[2])
    await asyncio.sleep(120)
    assert node.machine.history == [{OLD}]
    await node.reach("new", SWITCHED, "Committed")


async def test_successor_takes_over_memory_host_port_and_device_and_returns_them(node):
    async def allocate(ids):
        return DeviceAllocation(env={"ID": ",".join(ids)})

    node.start()
    node.kubelet.devices.offer("example.org/camera", DeviceOffer(healthy=("a",), allocate=allocate))
    resources = {"requests": {"memory": "3Gi"}, "limits": {"example.org/camera": "1"}}
    exclusive = HOST_PORT | {"resources": resources}
    successor = await begin(node, old=exclusive, new=exclusive, overlap=True)
    await node.runs_only(NEW, seconds=5)
    assert [pod.metadata.name for pod in node.cache.parked_pods] == ["old"]
    node.delete(successor)
    await node.runs_only(OLD, seconds=5)
    assert "old" not in [pod.metadata.name for pod in node.cache.parked_pods]
    assert never_both(node)


async def test_successor_that_does_not_fit_is_rolled_back_without_stopping_the_predecessor(node):
    await begin(node, new={"resources": {"requests": {"memory": "9Gi"}}})
    assert "didn't have enough resource: memory" in await rolled_back(node)
    assert node.machine.history == [{OLD}]


@pytest.mark.parametrize(("reason", "reported"), [("Evicted", "RolledBack"), ("Preempting", "Preempting")])
async def test_only_a_termination_that_the_new_version_may_have_caused_counts_as_failure(
    node, reason, reported
):
    await begin(node)
    await node.runs_only(NEW)
    node.kubelet.workers["new"].terminate(TerminationReason(reason=reason, message="The cause."))
    await node.runs_only(OLD)
    assert (node.reporter.last("new").reason, node.reporter.last("new").message) == (reported, "The cause.")


async def test_disk_that_others_have_filled_does_not_fail_a_trial(node):
    await begin(node, NEW, new=NEVER_READY)
    await node.runs_only(NEW)
    node.board.set_stats(disk_available=0)
    await node.until(lambda: node.reporter.last("new").phase == "Failed")
    node.put(app_pod("late", NEW))
    await asyncio.sleep(1)
    for status in (node.reporter.last("new"), node.reporter.last("late")):
        assert status.reason == "Evicted"
        assert is_victim_of_full_disk(status.message)


@pytest.mark.parametrize(("image", "last"), [(NEW, NEW), (CRASHING, OLD)])
async def test_overlapping_trial_never_leaves_the_node_without_a_running_version(node, image, last):
    await begin(node, image, overlap=True)
    await asyncio.sleep(READY_TIMEOUT_SECONDS)
    assert node.machine.history[:2] == [{OLD}, {OLD, image}]
    assert all(last in running for running in node.machine.history[1:])
    assert node.machine.running() == {last}


async def test_full_disk_delays_the_trial_but_not_going_back(node, monkeypatch):
    def fail(_file, _value):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(StateFile, "save", fail)
        await begin(node, new=NEVER_READY)
        await asyncio.sleep(60)
        assert "No space left on device" in await node.reach("new", SWITCHED, "Waiting")
        assert node.machine.history == [{OLD}]
    await node.runs_only(NEW)
    monkeypatch.setattr(StateFile, "save", fail)
    await rolled_back(node)


async def test_switch_begins_again_if_its_record_is_lost(node):
    await begin(node)
    await node.reach("new", SWITCHED, "Committed")
    await node.stop()
    for file in (node.config().switches, copy_of(node.config().switches)):
        file.unlink()
    node.reporter.statuses.clear()
    node.start()
    await node.reach("new", SWITCHED, "Trial")
    await node.reach("new", SWITCHED, "Committed")
    assert never_both(node)


async def test_pods_on_the_host_network_never_overlap(node):
    await begin(node, spec={"hostNetwork": True}, overlap=True)
    await node.runs_only(NEW)
    assert never_both(node)


async def test_second_successor_waits_while_the_first_one_is_on_trial(node):
    await begin(node)
    await node.runs_only(NEW)
    node.put(replacing(app_pod("twin", "example.org/twin")))
    await node.until(lambda: "Another pod is replacing" in node.condition("twin", SWITCHED)[2])
    assert never_both(node)


async def test_trial_keeps_the_downloaded_image_after_its_tag_has_moved(node):
    await begin(node, new=ALWAYS)
    await node.runs_only(NEW)
    downloaded = node.machine.image(NEW).info.id
    node.machine.untag(NEW)
    await node.reboot()
    await node.runs_only(NEW)
    assert {info.image_id for info in node.containers() if info.image == NEW} == {downloaded}


async def test_predecessor_keeps_its_devices_and_ports_until_it_has_stopped(node):
    await node.run_pod(announcing(app_pod("old", "fake/stubborn"), NEW))
    node.put(replacing(app_pod("new", NEW)))
    await node.reach("new", SWITCHED, "Trial")
    assert [pod.metadata.name for pod in node.cache.parked_pods] == ["new"]
    await node.runs_only(NEW)
    assert [pod.metadata.name for pod in node.cache.parked_pods] == ["old"]


async def test_predecessor_resumes_with_its_own_image_after_the_update_was_withdrawn(node):
    successor = await begin(node, old=ALWAYS)
    await node.runs_only(NEW)
    own = node.machine.image(OLD).info.id
    node.machine.untag(OLD)
    node.put(app_pod("old", OLD, container=ALWAYS))
    node.delete(successor)
    await node.runs_only(OLD)
    assert {info.image_id for info in node.containers() if info.image == OLD} == {own}


@pytest.mark.parametrize(
    ("min_ready_seconds", "reason", "has_failed"),
    [(10, "Evicted", True), (10, "Preempting", False), (0, "Evicted", False)],
)
async def test_only_an_eviction_before_the_commit_is_recorded_as_a_rollback(
    node, min_ready_seconds, reason, has_failed
):
    await node.run_pod(announcing(app_pod("old", OLD), NEW))
    await node.run_pod(replacing(app_pod("new", NEW), min_ready_seconds=min_ready_seconds))
    await asyncio.sleep(2)
    node.kubelet.workers["new"].terminate(TerminationReason(reason=reason, message="The cause."))
    await node.runs_only(OLD, seconds=5)
    assert (node.reporter.last("new").reason == "RolledBack") is has_failed
    assert ("UpdateRolledBack" in node.reporter.reasons()) is has_failed


@pytest.mark.parametrize("deleted", ["old", "new", None])
async def test_trial_cannot_fail_after_one_of_its_pods_was_deleted(node, deleted):
    await node.run_pod(announcing(app_pod("old", "fake/stubborn"), "fake/stubborn:2"))
    successor = app_pod("new", "fake/stubborn:2", container=NEVER_READY)
    node.put(replacing(successor, overlap=True, ready_timeout_seconds=3))
    await node.reach("new", SWITCHED, "Trial", seconds=5)
    if deleted:
        node.delete(app_pod(deleted, ""))
    await asyncio.sleep(5)
    assert ("UpdateRolledBack" in node.reporter.reasons()) is (deleted is None)


async def test_successor_reports_its_commit_after_its_predecessor_is_gone(node):
    old = app_pod("old", OLD)
    await node.run_pod(announcing(old, NEW))
    node.put(replacing(app_pod("new", NEW), min_ready_seconds=0))
    await node.reach("new", SWITCHED, "Committed", seconds=5)
    node.cache.pods.delete(key_of(old))
    await node.reboot()
    await node.reach("new", SWITCHED, "Committed", seconds=5)


async def test_successor_with_a_finished_init_container_is_committed(node):
    await node.run_pod(announcing(app_pod("old", OLD), NEW))
    spec = {"initContainers": [{"name": "setup", "image": "fake/exit:0"}]}
    node.put(replacing(app_pod("new", NEW, spec=spec), min_ready_seconds=0))
    await node.reach("new", SWITCHED, "Committed", seconds=5)


async def test_overlapping_successor_keeps_running_while_its_predecessor_terminates(node):
    old = app_pod("old", "fake/stubborn")
    await node.run_pod(announcing(old, NEW))
    await node.run_pod(replacing(app_pod("new", NEW), overlap=True))
    node.delete(old)
    await asyncio.sleep(2)
    assert node.machine.running() == {"fake/stubborn", NEW}

"""Tests the trial of new images within one pod, which StatefulSets use. Time is virtual."""

import asyncio

import pytest

from edgekube.agent.kubelet.common.container_labels import CONFIG_VERSION
from edgekube.agent.kubelet.rollouts.records import SwitchRecords
from edgekube.api.edge.pod_config import PodConfig, with_config
from edgekube.api.edge.pod_rollouts import IN_PLACE_ANNOTATION, SWITCHED, InPlaceUpdate
from edgekube.api.resource import key_of
from edgekube.config.kubelet import ImageGcSettings
from edgekube.host.runtime.base import ContainerPhase
from tests.support.kubelet.updates import (
    CRASHING,
    NEVER_READY,
    NEW,
    OLD,
    annotated,
    announcing,
    app_pod,
    on_trial,
)

pytestmark = pytest.mark.looptime
ALWAYS = {"imagePullPolicy": "Always"}


def database(image, *, trial="", **fields):
    pod = app_pod("db", image, container=ALWAYS)
    return on_trial(announcing(pod, image, update_id=trial), update_id=trial, **fields) if trial else pod


async def test_new_image_is_committed_and_stays_after_the_annotation_is_removed(node):
    await node.run_pod(database(OLD))
    node.put(database(NEW, trial="u1"))
    await node.reach("db", SWITCHED, "Trial")
    assert node.condition("db", SWITCHED)[0] == "False"
    assert (await node.reach("db", SWITCHED, "Committed")).startswith("Update u1: ")
    assert node.condition("db", SWITCHED)[0] == "True"
    node.put(database(NEW))
    await node.reach("db", SWITCHED, "")
    assert node.machine.history == [{OLD}, set(), {NEW}]


async def test_readiness_of_the_previous_image_does_not_commit_the_new_one(node):
    probe = {"readinessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": 20}}
    await node.run_pod(app_pod("db", "fake/stubborn", container=probe))
    node.put(on_trial(app_pod("db", CRASHING, container=probe), min_ready_seconds=0))
    await node.reach("db", SWITCHED, "RolledBack")


@pytest.mark.parametrize("reboots", [False, True])
async def test_node_returns_to_the_image_that_it_ran_without_server_and_registry(node, reboots):
    await node.run_pod(database(OLD))
    node.put(database(CRASHING, trial="u1", previous_images={"main": "example.org/not-admitted"}))
    await node.until(lambda: {CRASHING} in node.machine.history)
    node.go_offline()
    if reboots:
        await node.reboot()
    assert "exited with code 7" in await node.reach("db", SWITCHED, "RolledBack", 90 if reboots else 45)
    await node.runs_only(OLD)
    await node.reboot()
    await node.runs_only(OLD)
    starts = len(node.machine.history)
    # The server ends the trial by restoring the image.
    node.put(database(OLD))
    await node.reach("db", SWITCHED, "")
    await asyncio.sleep(5)
    assert (len(node.machine.history), node.reporter.last("db").phase) == (starts, "Running")


async def test_previous_image_keeps_running_until_the_new_one_is_on_the_node(node):
    await node.run_pod(database(OLD))
    node.go_offline()
    node.put(database(NEW, trial="u1"))
    await node.until(lambda: "no route to host" in node.condition("db", SWITCHED)[2])
    assert (node.condition("db", SWITCHED)[1], node.machine.history) == ("Waiting", [{OLD}])
    node.go_online()
    await node.reach("db", SWITCHED, "Committed")


async def test_second_update_during_a_trial_goes_back_to_the_last_proven_image(node):
    node.settings = {"image_gc": ImageGcSettings(min_age=0, max_age=1)}
    await node.run_pod(database(OLD))
    node.put(database(NEW, trial="u1", min_ready_seconds=10_000))
    await node.runs_only(NEW)
    # Two restarts remove the last container of the previous image, which then looks unused.
    for _ in range(2):
        await asyncio.sleep(30)
        node.machine.power_off()
    await asyncio.sleep(650)
    assert {info.image for info in node.containers()} == {NEW}
    node.machine.pull_errors[OLD] = "manifest unknown"
    node.put(database(CRASHING, trial="u2"))
    assert (await node.reach("db", SWITCHED, "RolledBack")).startswith("Update u2: ")
    await node.runs_only(OLD)


async def test_last_proven_image_runs_while_a_second_update_waits(node):
    await node.run_pod(database(OLD))
    node.put(database(NEW, trial="u1", min_ready_seconds=10_000))
    await node.runs_only(NEW)
    node.go_offline()
    node.put(database("example.org/app:3", trial="u2"))
    await node.runs_only(OLD, 2)
    assert node.condition("db", SWITCHED)[1] == "Waiting"


async def test_node_goes_back_to_the_previous_configuration_and_the_previous_content_of_a_tag(node):
    def running():
        (info,) = (each for each in node.containers() if each.phase is ContainerPhase.RUNNING)
        return info.image_id, info.labels[CONFIG_VERSION]

    old = PodConfig(id="1")
    new = PodConfig(id="2")
    pod = app_pod("db", OLD, container=ALWAYS | NEVER_READY)
    node.start()
    node.put(with_config(pod, old))
    await node.runs_only(OLD, 5)
    old_id = node.machine.image(OLD).info.id
    node.machine.untag(OLD)
    new_id = node.machine.add_image(OLD)
    request = InPlaceUpdate(id="u1", ready_timeout_seconds=4, min_ready_seconds=0, previous_config=old)
    node.put(annotated(with_config(pod, new), IN_PLACE_ANNOTATION, request))
    await asyncio.sleep(3)
    assert running() == (new_id, new.version)
    await asyncio.sleep(5)
    assert running() == (old_id, old.version)


async def test_new_configuration_without_a_trial_gets_the_new_content_of_a_tag(node):
    pod = announcing(database(OLD), OLD)
    await node.run_pod(pod)
    node.machine.untag(OLD)
    new_id = node.machine.add_image(OLD)
    node.put(with_config(pod, PodConfig(id="2")))
    await asyncio.sleep(3)
    assert [each.image_id for each in node.containers() if each.phase is ContainerPhase.RUNNING] == [new_id]


async def test_each_trial_of_a_crashing_pod_gets_its_full_time(node):
    node.start()
    node.put(database(CRASHING))
    await asyncio.sleep(1)
    probe = {"readinessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": 1, "periodSeconds": 1}}
    for update_id, image, result in (("u1", "fake/exit:8", "RolledBack"), ("u2", NEW, "Committed")):
        request = InPlaceUpdate(id=update_id, ready_timeout_seconds=5, min_ready_seconds=0)
        node.put(annotated(app_pod("db", image, container=probe), IN_PLACE_ANNOTATION, request))
        await node.reach("db", SWITCHED, result, 10)


async def test_failed_trial_does_not_bring_back_a_pod_that_the_server_has_removed(node):
    await node.run_pod(database(OLD))
    request = InPlaceUpdate(id="u1", ready_timeout_seconds=2, min_ready_seconds=0)
    pod = app_pod("db", "fake/stubborn", container=NEVER_READY, spec={"terminationGracePeriodSeconds": 5})
    node.put(annotated(pod, IN_PLACE_ANNOTATION, request))
    await node.runs_only("fake/stubborn", 5)
    await asyncio.sleep(1)
    node.cache.pods.delete(key_of(pod))
    await asyncio.sleep(10)
    assert node.machine.history == [{OLD}, set(), {"fake/stubborn"}, set()]


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_record_is_removed_when_the_trial_is_over(node, is_deleted):
    await node.run_pod(database(OLD))
    node.put(database(NEW, trial="u1", min_ready_seconds=0))
    await node.reach("db", SWITCHED, "Committed", 5)
    assert list(SwitchRecords(node.config().switches).saved) == ["db"]
    if is_deleted:
        node.cache.pods.delete(key_of(database(NEW)))
    else:
        node.put(announcing(database(NEW), NEW))
    await node.until(lambda: not SwitchRecords(node.config().switches).saved, 5)


async def test_second_trial_of_an_image_does_not_inherit_the_restart_delay(node):
    image = "fake/stubborn"
    await node.run_pod(database(OLD))
    node.put(database(image, trial="u1", min_ready_seconds=10_000))
    for _ in range(2):
        await node.runs_only(image)
        node.machine.power_off()
        await asyncio.sleep(1)
    await node.runs_only(image)
    starts = node.machine.history.count({image})
    # The container stops so slowly that the previous image never runs between the two trials.
    node.put(database(image, trial="u2", min_ready_seconds=10_000))
    await node.until(lambda: node.machine.history.count({image}) > starts, 35)
    assert node.machine.history.count({OLD}) == 1
    # As in a new pod, only the first restart is immediate.
    for expected in ({image}, set()):
        node.machine.power_off()
        await asyncio.sleep(5)
        assert node.machine.running() == expected

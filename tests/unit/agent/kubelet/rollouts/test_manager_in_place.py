"""Tests the trial of new images within one pod, which StatefulSets use. Time is virtual."""

import asyncio

import pytest

from edgekube.api.edge.pod_rollouts import SWITCHED
from edgekube.config.kubelet import ImageGcSettings
from tests.support.kubelet.updates import CRASHING, NEW, OLD, announcing, app_pod, on_trial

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

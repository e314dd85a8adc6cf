"""Tests how real device files reach containers."""

import os
from pathlib import Path

import pytest

from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import meta_v1
from tests.support.boards import file_trees
from tests.support.kubelet.hardware import pi, start

__all__ = ["pi"]


def spec_of(harness, name):
    found = [each.spec for each in harness.machine.containers.values()]
    return next((each for each in found if each.labels["edgekube.io/container-name"] == name), None)


def status_contains(harness, uid, text):
    return any(text in str(each.container_statuses) for each in harness.reporter.statuses.get(uid, ()))


@pytest.mark.root
async def test_pods_that_request_devices_by_limit_or_claim_get_exclusive_devices_or_wait_for_them(
    harness, pi, pod_factory
):
    def pod(name, resources, **spec):
        return pod_factory(
            {"containers": [{"name": name, "resources": resources}], **spec}, name=name, uid=name
        )

    def claim(name, serial):
        meta = meta_v1.ObjectMeta(name=name, namespace="default")
        devices = (("r", f"camera-046d-0825-{serial}"),)
        harness.cache.resource_claims.set(
            ClaimedDevices(metadata=meta, devices=devices, node="pi", reserved_for=(name,))
        )

    def claiming(name, claimed):
        return pod(
            name,
            {"claims": [{"name": "door"}]},
            resourceClaims=[{"name": "door", "resourceClaimName": claimed}],
        )

    def given(name):
        return {each.target: Path(each.source).name for each in spec_of(harness, name).devices}

    file_trees.plug(pi, "1-1", "video2", serial="a")
    file_trees.plug(pi, "1-2", "video4", serial="b")
    os.chown(pi / "dev/video4", 0, 44)
    monitor = start(harness, pi)
    claim("owner", "a")
    harness.put(pod("any", {"limits": {"edgekube.io/camera": "1"}}))
    await harness.until(lambda: spec_of(harness, "any"))
    assert harness.reporter.nodes[0].metadata.labels["edgekube.io/camera"] == "true"
    assert given("any") == {"/dev/video4": "video4", "/dev/edgekube/camera0": "video4"}
    assert spec_of(harness, "any").security.groups == (44,)
    file_trees.unplug(pi, "video2")
    await monitor.check_devices()
    claim("late", "b")
    for each in (
        claiming("owner", "owner"),
        claiming("thief", "owner"),
        claiming("late", "late"),
        pod("pins", {"limits": {"edgekube.io/gpio": "1"}}),
    ):
        harness.put(each)
    await harness.until(lambda: status_contains(harness, "owner", "camera-046d-0825-a is not connected"))
    await harness.until(lambda: any("not reserved" in event.message for event in harness.reporter.events))
    await harness.until(
        lambda: (
            status_contains(harness, "late", "in use")
            and status_contains(harness, "pins", "unavailable for edgekube.io/gpio")
        )
    )
    file_trees.write(pi, {"dev/gpiochip0": ""})
    file_trees.plug(pi, "1-3", "video6", serial="a")
    await monitor.check_devices()
    await harness.until(lambda: spec_of(harness, "owner") and spec_of(harness, "pins"))
    assert given("owner") == {"/dev/video6": "video6", "/dev/edgekube/door": "video6"}
    assert spec_of(harness, "owner").security.groups == ()
    assert not spec_of(harness, "thief")


@pytest.mark.parametrize("is_privileged", [False, True])
async def test_copy_of_device_tree_does_not_hide_the_original_from_a_privileged_container(
    harness, pi, pod_factory, is_privileged
):
    file_trees.device_tree(pi)
    file_trees.write(pi, {"dev/gpiochip0": ""})
    await start(harness, pi).check_devices()
    container = {
        "name": "pins",
        "resources": {"limits": {"edgekube.io/gpio": "1"}},
        "securityContext": {"privileged": is_privileged},
    }
    harness.put(pod_factory({"containers": [container]}))
    await harness.until(lambda: spec_of(harness, "pins"))
    assert ("/sys/firmware" in {each.target for each in spec_of(harness, "pins").mounts}) != is_privileged

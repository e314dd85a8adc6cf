"""Tests that a node downloads a pod's next images while the pod keeps running. Time is virtual."""

import asyncio
import base64
import json
import time

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.api.edge.budgets import METERED_HOURS
from edgekube.api.edge.pod_rollouts import DOWNLOAD_CAUSE, UPDATE_READY, MaintenanceWindow
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.kubelet import ImageGcSettings
from edgekube.host.runtime.base import ImagePullError, RegistryCredentials
from tests.support.kubelet.updates import NEW, OLD, announcing, app_pod

pytestmark = pytest.mark.looptime
POD = app_pod("old", OLD)


def hours_from_now(node, start, end):
    """Return a range of local time whose limits are given in minutes from now."""
    return "-".join(time.strftime("%H:%M", time.localtime(node.now() + 60 * each)) for each in (start, end))


def reasons(node):
    """Return each reason that the condition UpdateReady has had, in order."""
    conditions = (each for status in node.reporter.statuses["old"] for each in status.conditions)
    return list(dict.fromkeys(each.reason for each in conditions if each.type == UPDATE_READY))


async def test_announced_image_is_downloaded_while_the_pod_keeps_running(node):
    await node.run_pod(POD)
    node.put(announcing(POD, NEW))
    assert await node.reach("old", UPDATE_READY, "Downloaded") == "Update u1: The images are on the node."
    assert node.condition("old", UPDATE_READY)[0] == "True"
    node.put(POD)
    await node.reach("old", UPDATE_READY, "")
    assert (node.machine.pulls, node.machine.history) == ([OLD, NEW], [{OLD}])
    assert not node.config().switches.exists()


async def test_unknown_tag_fails_the_download_and_is_reported_only_once(node):
    await node.run_pod(POD)
    node.machine.pull_errors[NEW] = "manifest unknown"
    node.put(announcing(POD, NEW))
    assert "manifest unknown" in await node.reach("old", UPDATE_READY, "DownloadFailed")
    reports = len(node.reporter.statuses["old"])
    node.machine.pull_errors[NEW] = "manifest unknown, request 2"
    await node.until(lambda: node.machine.pulls.count(NEW) == 4, 200)
    assert len(node.reporter.statuses["old"]) == reports
    node.go_online()
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert node.machine.history == [{OLD}]


async def test_lost_connection_never_fails_the_download(node):
    await node.run_pod(POD)
    # A connection that breaks during a pull can cause an error of any kind.
    node.machine.fail("pull", ImagePullError("the layer is truncated"))
    node.go_offline()
    node.put(announcing(POD, NEW))
    await node.until(lambda: "no route to host" in node.condition("old", UPDATE_READY)[2])
    await asyncio.sleep(100)
    assert node.condition("old", DOWNLOAD_CAUSE) == ("True", "RegistryUnreachable", NEW)
    node.go_online()
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert reasons(node) == ["Downloading", "DownloadBlocked", "Downloaded"]


async def test_download_waits_for_its_pull_secret(node):
    await node.run_pod(POD)
    node.machine.private[NEW] = RegistryCredentials("user", "password")
    node.put(announcing(POD, NEW, pull_secrets=("login",)))
    await node.until(lambda: "the pull Secret login is missing" in node.condition("old", UPDATE_READY)[2])
    config = json.dumps({"auths": {"example.org": {"username": "user", "password": "password"}}})
    node.cache.secrets.set(
        core_v1.Secret(
            metadata=meta_v1.ObjectMeta(name="login", namespace="default", uid="s"),
            data={".dockerconfigjson": base64.b64encode(config.encode()).decode()},
        )
    )
    await node.reach("old", UPDATE_READY, "Downloaded", seconds=5)
    assert reasons(node) == ["Downloading", "Downloaded"]


async def test_large_download_waits_until_the_metered_hours_are_over(node):
    annotations = {METERED_HOURS: hours_from_now(node, -5, 3)}
    node.cache.nodes.set(core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi", annotations=annotations)))
    node.machine.download_bytes[NEW] = 10**8
    await node.run_pod(POD)
    node.put(announcing(POD, NEW))
    assert METERED_HOURS in await node.reach("old", UPDATE_READY, "DownloadDeferred")
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert node.machine.history == [{OLD}]


async def test_update_is_ready_only_in_its_window_and_with_a_trusted_clock(node):
    trusted = asyncio.Event()
    node.hooks = KubeletHooks(is_clock_trusted=trusted.is_set)
    await node.run_pod(POD)
    window = MaintenanceWindow(hours=hours_from_now(node, -1, 3))
    node.put(announcing(POD, NEW, window=window))
    assert "clock is synchronized" in await node.reach("old", UPDATE_READY, "OutsideWindow")
    trusted.set()
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert window.hours in await node.reach("old", UPDATE_READY, "OutsideWindow")
    assert node.condition("old", UPDATE_READY)[0] == "False"


async def test_downloaded_image_is_protected_from_garbage_collection(node):
    node.settings = {"image_gc": ImageGcSettings(min_age=0, max_age=1)}
    await node.run_pod(announcing(POD, NEW))
    await node.reach("old", UPDATE_READY, "Downloaded")
    await asyncio.sleep(650)
    assert len(node.machine.images) == 2
    node.put(POD)
    await node.until(lambda: len(node.machine.images) == 1, 650)


async def test_pod_keeps_its_own_image_after_the_download_has_moved_its_tag(node):
    container = replace(POD.spec.containers[0], image_pull_policy="Always")
    pod = replace(POD, spec=replace(POD.spec, containers=(container,)))
    await node.run_pod(pod)
    own_id = node.machine.image(OLD).info.id
    node.machine.untag(OLD)
    node.put(announcing(pod, OLD, always_pull=(OLD,)))
    await node.reach("old", UPDATE_READY, "Downloaded")
    assert node.machine.image(OLD).info.id != own_id
    node.go_offline()
    await node.reboot()
    await node.runs_only(OLD)
    assert {info.image_id for info in node.containers()} == {own_id}


@pytest.mark.parametrize("is_downloaded", [True, False])
async def test_downloaded_image_starts_without_its_registry_after_a_power_cut(node, is_downloaded):
    container = replace(POD.spec.containers[0], image=NEW, image_pull_policy="Always")
    await node.run_pod(announcing(POD, NEW, always_pull=(NEW,)) if is_downloaded else app_pod("old", NEW))
    await asyncio.sleep(5)
    node.go_offline()
    await node.reboot()
    node.put(replace(app_pod("new", NEW), spec=replace(POD.spec, containers=(container,))))
    await asyncio.sleep(20)
    assert node.reporter.statuses["new"][-1].phase == ("Running" if is_downloaded else "Pending")

"""Tests for the patch that the hub computes from a reported pod status."""

import asyncio

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.server.hub.uplink.pod_reports import status_patch, with_volume_mounts
from tests.support.waiting import until


def patch_of(*statuses):
    return status_patch(*msgspec.convert(statuses, list[core_v1.PodStatus]))


def test_pod_status_patch_adds_the_pod_scheduled_condition_only_if_it_is_missing():
    report = {"startTime": "2026-01-01T00:00:00Z", "conditions": [{"type": "Ready", "status": "True"}]}
    written = patch_of({}, report)
    assert {c["type"]: c["status"] for c in written["conditions"]} == {
        "Ready": "True",
        "PodScheduled": "True",
    }
    assert patch_of(written, report) == {}


def test_pod_status_patch_preserves_fields_that_node_does_not_own():
    scheduled = {"type": "PodScheduled", "status": "True"}
    gate = {"type": "example.com/gate", "status": "True"}
    old_ready = {"type": "Ready", "status": "False"}
    ready = {"type": "Ready", "status": "True"}
    current = {
        "phase": "Pending",
        "qosClass": "BestEffort",
        "conditions": [scheduled, gate, old_ready],
        "message": "m",
    }
    report = {"phase": "Running", "conditions": [ready, scheduled]}
    assert patch_of(current, report) == {
        "phase": "Running",
        "conditions": [ready, scheduled, gate],
        "message": None,
    }
    after = {"phase": "Running", "qosClass": "BestEffort", "conditions": [gate, scheduled, ready]}
    assert patch_of(after, report) == {}


def test_pod_status_patch_keeps_the_stored_qos_class():
    report = {"phase": "Running", "qosClass": "Burstable"}
    assert patch_of({"qosClass": "BestEffort"}, report) == {"phase": "Running"}
    assert patch_of({}, report) == report


def test_pod_scheduled_condition_gets_the_observed_generation_of_the_reported_pod_status():
    scheduled = {"type": "PodScheduled", "status": "True"}
    seen = {"observedGeneration": 2}
    written = patch_of({"conditions": [scheduled]}, seen)
    assert written == seen | {"conditions": [scheduled | seen]}
    assert patch_of(written, seen) == {}


def test_container_statuses_include_volume_mounts_unless_the_container_name_is_a_duplicate():
    data = {"name": "data", "mountPath": "/d"}
    token = {"name": "token", "mountPath": "/t", "readOnly": True}
    mounts = [data | {"readOnly": False, "subPath": "a"}, token | {"recursiveReadOnly": "IfPossible"}]
    lists = {"initContainer": "i", "container": "c", "ephemeralContainer": "e"}
    spec = {f"{kind}s": [{"name": name, "volumeMounts": mounts}] for kind, name in lists.items()}
    common = {"image": "", "imageID": "", "ready": True, "restartCount": 0}
    report = {f"{kind}Statuses": [{"name": name, **common}] * 2 for kind, name in lists.items()}
    status = with_volume_mounts(
        msgspec.convert(report, core_v1.PodStatus), msgspec.convert(spec, core_v1.PodSpec)
    )
    for first, second in status_patch(core_v1.PodStatus(), status).values():
        assert list(first["volumeMounts"]) == [data, token | {"recursiveReadOnly": "Disabled"}]
        assert "volumeMounts" not in second


@pytest.mark.looptime
async def test_status_of_an_unscheduled_pod_is_neither_written_nor_confirmed(cluster):
    """After a restore, the scheduler may bind the pod again to the node on which it still runs."""
    async with cluster.hub_running(), cluster.node_running() as link:
        pods = [await cluster.pod("bound"), await cluster.pod("unscheduled", node="")]
        await until(lambda: len(link.cache.pods) == 1)
        for pod in pods:
            link.reporter.pod_status(key_of(pod), pod.metadata.uid, core_v1.PodStatus(phase="Running"))
        await asyncio.sleep(5)
        assert [pod.status.phase for pod in (await cluster.client.list(PODS)).items] == ["Running", "Pending"]
        assert link.unconfirmed == 1


def test_condition_that_the_node_no_longer_reports_is_removed_and_a_foreign_one_is_unchanged():
    gate = {"type": "example.com/gate", "status": "True", "observedGeneration": 1}
    current = {"conditions": [{"type": "Ready", "status": "True"}, gate]}
    assert patch_of(current, {"observedGeneration": 2})["conditions"] == [gate]


def test_long_mount_paths_are_omitted_so_that_the_status_is_not_rejected_as_too_large():
    mount = core_v1.VolumeMount(name="v", mount_path="/x" * 20_000)
    spec = core_v1.PodSpec(containers=(core_v1.Container(name="c", volume_mounts=(mount,)),))
    status = core_v1.ContainerStatus(name="c", image="", image_id="", ready=True, restart_count=0)
    report = core_v1.PodStatus(container_statuses=(status,))
    assert with_volume_mounts(report, spec) == report

"""Test that device allocations are exclusive, survive agent restarts and report their health."""

import msgspec
import pytest

from edgekube.agent.kubelet.devices.manager import DeviceAllocation, DeviceError, DeviceManager, DeviceOffer
from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.kubelet import KubeletConfig

STICK = "example.com/stick"
DEVICE_REQUEST = {"resources": {"limits": {STICK: "1"}}}


async def allocate(ids):
    return DeviceAllocation(env={"ID": ",".join(ids)})


async def test_device_allocation_is_exclusive_and_survives_agent_restart(tmp_path, pod_factory):
    config = KubeletConfig(node_name="pi", node_ip="", data_dir=tmp_path)
    config.pods_dir.mkdir()
    spec = {
        "initContainers": [{"name": "flash", **DEVICE_REQUEST}],
        "containers": [{"name": "main", **DEVICE_REQUEST}],
    }

    async def given(name):
        pod = pod_factory(spec, name=name, uid=name)
        containers = (*pod.spec.init_containers, *pod.spec.containers)
        return {(await devices.allocate(pod, each)).env["ID"] for each in containers}

    devices = DeviceManager(config, lambda: None)
    devices.offer(STICK, DeviceOffer(healthy=("a", "b"), unhealthy=("c",), allocate=allocate))
    assert [await given("one"), await given("two")] == [{"a"}, {"b"}]

    devices = DeviceManager(config, lambda: None)
    assert devices.allocatable() == {STICK: "0"}
    with pytest.raises(DeviceError, match="Requested: 1, Available: 0"):
        await given("two")
    devices.offer(STICK, DeviceOffer(healthy=("a", "b"), allocate=allocate))
    with pytest.raises(DeviceError):
        await given("three")
    assert await given("two") == {"b"}


async def test_container_status_tracks_health_of_allocated_devices(harness, pod_factory):
    harness.hooks = KubeletHooks(prepare_claimed=lambda _names: DeviceAllocation())
    harness.start()
    devices = harness.kubelet.devices
    devices.offer(STICK, DeviceOffer(healthy=("a",), allocate=allocate))
    devices.offer("edgekube.io/camera", DeviceOffer(healthy=("eye",), allocate=allocate))
    meta = meta_v1.ObjectMeta(name="c", namespace="default")
    harness.cache.resource_claims.set(
        ClaimedDevices(metadata=meta, devices=(("r", "eye"),), reserved_for=("uid-web",))
    )
    main = {"name": "main", "resources": {"limits": {STICK: "1"}, "claims": [{"name": "c"}]}}
    harness.put(
        pod_factory({"containers": [main], "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]})
    )

    def health():
        return {
            each.name: each.resources[0].health
            for each in harness.reporter.last().container_statuses[0].allocated_resources_status
        }

    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    assert health() == {STICK: "Healthy", "claim:c": "Healthy"}
    devices.offer(STICK, DeviceOffer(healthy=(), unhealthy=("a",), allocate=allocate))
    devices.offer("edgekube.io/camera", DeviceOffer(healthy=(), allocate=allocate))
    await harness.until(lambda: health() == {STICK: "Unhealthy", "claim:c": "Unhealthy"})


async def test_pod_starts_once_its_status_shows_that_one_of_its_claims_is_not_needed(harness, pod_factory):
    harness.start()
    meta = meta_v1.ObjectMeta(name="c", namespace="default")
    harness.cache.resource_claims.set(ClaimedDevices(metadata=meta, reserved_for=("uid-web",)))
    claims = [{"name": "c", "resourceClaimName": "c"}, {"name": "spare", "resourceClaimTemplateName": "t"}]
    main = {"name": "main", "resources": {"claims": [{"name": "c"}, {"name": "spare"}]}}
    pod = pod_factory({"containers": [main], "resourceClaims": claims})
    harness.put(pod)
    await harness.until(
        lambda: any('"spare" is not reserved' in each.message for each in harness.reporter.events)
    )
    status = core_v1.PodStatus(resource_claim_statuses=(core_v1.PodResourceClaimStatus(name="spare"),))
    harness.put(msgspec.structs.replace(pod, status=status))
    await harness.until(lambda: harness.reporter.last().phase == "Running")

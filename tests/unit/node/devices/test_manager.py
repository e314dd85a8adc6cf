"""Devices are one container's at a time, over restarts of the agent."""

import pytest

from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import meta_v1
from edgekube.node.common.config import KubeletConfig
from edgekube.node.devices.manager import DeviceAllocation, DeviceError, DeviceManager, DeviceOffer
from edgekube.node.kubelet import KubeletHooks

STICK = "example.com/stick"
WANTS = {"resources": {"limits": {STICK: "1"}}}


async def allocate(ids):
    return DeviceAllocation(env={"ID": ",".join(ids)})


async def test_a_device_stays_with_its_pod_and_none_starts_without(tmp_path, pod_of):
    config = KubeletConfig(node_name="pi", node_ip="", data_dir=tmp_path)
    config.pods_dir.mkdir()
    spec = {"initContainers": [{"name": "flash", **WANTS}], "containers": [{"name": "main", **WANTS}]}

    async def given(name):
        pod = pod_of(spec, name=name, uid=name)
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


async def test_a_status_follows_the_health_of_devices(rig, pod_of):
    rig.hooks = KubeletHooks(prepare_claimed=lambda _names: DeviceAllocation())
    rig.start()
    devices = rig.kubelet.devices
    devices.offer(STICK, DeviceOffer(healthy=("a",), allocate=allocate))
    devices.offer("edgekube.io/camera", DeviceOffer(healthy=("eye",), allocate=allocate))
    meta = meta_v1.ObjectMeta(name="c", namespace="default")
    rig.cache.resource_claims.set(
        ClaimedDevices(metadata=meta, devices=(("r", "eye"),), reserved_for=("uid-web",))
    )
    main = {"name": "main", "resources": {"limits": {STICK: "1"}, "claims": [{"name": "c"}]}}
    rig.put(pod_of({"containers": [main], "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}))

    def health():
        return {
            each.name: each.resources[0].health
            for each in rig.notes.last().container_statuses[0].allocated_resources_status
        }

    await rig.until(lambda: rig.notes.statuses and rig.notes.last().phase == "Running")
    assert health() == {STICK: "Healthy", "claim:c": "Healthy"}
    devices.offer(STICK, DeviceOffer(healthy=(), unhealthy=("a",), allocate=allocate))
    devices.offer("edgekube.io/camera", DeviceOffer(healthy=(), allocate=allocate))
    await rig.until(lambda: health() == {STICK: "Unhealthy", "claim:c": "Unhealthy"})

"""Claims get disks of the cloud, and no disk is left that nothing answers for."""

import msgspec
import pytest

from edgekube.api.helpers.csi import CLOUD_DRIVER
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, storage_v1
from edgekube.cloud.base import InstanceMetadata, VolumeRequest
from edgekube.cloud.open import open_cloud
from edgekube.controllers.cloud.plan import VOLUME_FINALIZER

DATA = Key("default", "data")


@pytest.fixture
def cloud():
    made = open_cloud("fake://")
    made.machines["vm"] = InstanceMetadata(zone="a", provider_id="fake://vm")
    return made


async def create_claim(world, **meta):
    spec = {
        "storageClassName": "disk",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1100Mi"}},
    }
    tree = {"metadata": {"name": "data", "namespace": "default", **meta}, "spec": spec}
    return await world.client.create(
        core.PERSISTENT_VOLUME_CLAIMS, msgspec.convert(tree, core_v1.PersistentVolumeClaim)
    )


async def until(world, resource, condition):
    async def check():
        return condition(await world.list(resource))

    await world.eventually(check)


@pytest.mark.parametrize("policy", ["Delete", "Retain"])
async def test_a_disk_is_made_attached_and_freed(world, cloud, policy):
    await world.node("vm")
    await until(world, core.NODES, lambda nodes: nodes[0].spec.provider_id)
    tree = {
        "metadata": {"name": "disk"},
        "provisioner": CLOUD_DRIVER,
        "reclaimPolicy": policy,
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    await world.client.create(storage.STORAGE_CLASSES, msgspec.convert(tree, storage_v1.StorageClass))
    name = f"pvc-{(await create_claim(world)).metadata.uid}"
    spec = {
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
    }
    await world.client.create(
        core.PODS,
        msgspec.convert({"metadata": {"name": "data", "namespace": "default"}, "spec": spec}, core_v1.Pod),
    )
    await until(
        world,
        storage.VOLUME_ATTACHMENTS,
        lambda found: found and found[0].status and found[0].status.attached,
    )
    assert (cloud.volumes.attached, cloud.volumes.disks[name].gibibytes) == ({name: "fake://vm"}, 2)
    await world.client.delete(core.PERSISTENT_VOLUMES, Key("", name))
    await world.client.delete(core.PODS, DATA)
    await until(world, storage.VOLUME_ATTACHMENTS, lambda found: not found)
    assert (cloud.volumes.attached, list(cloud.volumes.disks)) == ({}, [name])
    await world.client.delete(core.PERSISTENT_VOLUME_CLAIMS, DATA)
    await until(world, core.PERSISTENT_VOLUMES, lambda found: not found)
    assert bool(cloud.volumes.disks) == (policy == "Retain")


async def test_a_disk_made_just_before_a_crash_goes_with_its_claim(world, cloud):
    # Its user has taken the provisioner's annotation off.
    claim = await create_claim(world, finalizers=[VOLUME_FINALIZER])
    await cloud.volumes.create(VolumeRequest(name=f"pvc-{claim.metadata.uid}", gibibytes=2, zone="a"))
    await world.client.delete(core.PERSISTENT_VOLUME_CLAIMS, DATA)
    await until(world, core.PERSISTENT_VOLUME_CLAIMS, lambda found: not found)
    assert not cloud.volumes.disks

"""Tests that claims get disks from a fake cloud provider, and that no disk is leaked."""

import msgspec
import pytest

from edgekube.api.helpers.csi import CLOUD_DRIVER
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, storage_v1
from edgekube.server.cloud.base import CloudError, InstanceMetadata, VolumeRequest
from edgekube.server.cloud.open import open_cloud
from edgekube.server.controllers.cloud.plan import VOLUME_FINALIZER
from edgekube.server.controllers.cloud.provisioner import volume_request

DATA = Key("default", "data")


@pytest.fixture
def cloud():
    provider = open_cloud("fake://")
    provider.machines["vm"] = InstanceMetadata(zone="a", provider_id="fake://vm")
    return provider


async def create_claim(control_plane, **meta):
    spec = {
        "storageClassName": "disk",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1100Mi"}},
    }
    tree = {"metadata": {"name": "data", "namespace": "default", **meta}, "spec": spec}
    return await control_plane.client.create(
        core.PERSISTENT_VOLUME_CLAIMS, msgspec.convert(tree, core_v1.PersistentVolumeClaim)
    )


async def until(control_plane, resource, condition):
    async def check():
        return condition(await control_plane.list(resource))

    await control_plane.eventually(check)


@pytest.mark.parametrize("policy", ["Delete", "Retain"])
async def test_cloud_disk_is_provisioned_attached_and_reclaimed_according_to_its_policy(
    control_plane, cloud, policy
):
    await control_plane.node("vm")
    await until(control_plane, core.NODES, lambda nodes: nodes[0].spec.provider_id)
    tree = {
        "metadata": {"name": "disk"},
        "provisioner": CLOUD_DRIVER,
        "reclaimPolicy": policy,
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    await control_plane.client.create(storage.STORAGE_CLASSES, msgspec.convert(tree, storage_v1.StorageClass))
    name = f"pvc-{(await create_claim(control_plane)).metadata.uid}"
    spec = {
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
    }
    await control_plane.client.create(
        core.PODS,
        msgspec.convert({"metadata": {"name": "data", "namespace": "default"}, "spec": spec}, core_v1.Pod),
    )
    await until(
        control_plane,
        storage.VOLUME_ATTACHMENTS,
        lambda found: found and found[0].status and found[0].status.attached,
    )
    assert (cloud.volumes.attached, cloud.volumes.disks[name].gibibytes) == ({name: "fake://vm"}, 2)
    await control_plane.client.delete(core.PERSISTENT_VOLUMES, Key("", name))
    await control_plane.client.delete(core.PODS, DATA)
    await until(control_plane, storage.VOLUME_ATTACHMENTS, lambda found: not found)
    assert (cloud.volumes.attached, list(cloud.volumes.disks)) == ({}, [name])
    await control_plane.client.delete(core.PERSISTENT_VOLUME_CLAIMS, DATA)
    await until(control_plane, core.PERSISTENT_VOLUMES, lambda found: not found)
    assert bool(cloud.volumes.disks) == (policy == "Retain")


async def test_cloud_disk_created_just_before_a_crash_is_deleted_with_its_claim(control_plane, cloud):
    # The user has removed the provisioner's annotation from the claim.
    claim = await create_claim(control_plane, finalizers=[VOLUME_FINALIZER])
    await cloud.volumes.create(VolumeRequest(name=f"pvc-{claim.metadata.uid}", gibibytes=2, zone="a"))
    await control_plane.client.delete(core.PERSISTENT_VOLUME_CLAIMS, DATA)
    await until(control_plane, core.PERSISTENT_VOLUME_CLAIMS, lambda found: not found)
    assert not cloud.volumes.disks


@pytest.mark.parametrize(
    ("field", "value"),
    [("selector", {"matchLabels": {"disk": "old"}}), ("volumeAttributesClassName", "gold")],
)
def test_claim_field_that_would_be_ignored_is_refused(field, value):
    def request(spec):
        claim = msgspec.convert({"spec": spec}, core_v1.PersistentVolumeClaim)
        return volume_request(claim, storage_v1.StorageClass(provisioner=CLOUD_DRIVER), zone="a")

    assert request({}).zone == "a"
    with pytest.raises(CloudError, match=f"spec.{field}"):
        request({field: value})

"""Tests that a single-node volume is attached to a new node only after the previous node has released it."""

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.storage_v1 import VOLUME_ATTACHMENTS
from edgekube.api.resource import Key
from edgekube.server.controllers.volumes.attach_detach import plan


def test_exclusive_volume_is_attached_to_one_node_at_a_time():
    assert plan({"a", "b"}, set(), in_use=(), exclusive=True) == (["a"], [], ["b"])
    assert plan({"b"}, {"a"}, in_use={"a"}, exclusive=True) == ([], [], ["b"])
    assert plan({"b"}, {"a"}, in_use=(), exclusive=True) == ([], ["a"], ["b"])
    assert plan({"a", "b"}, {"a"}, in_use={"a"}, exclusive=False) == (["b"], [], [])


async def test_iscsi_volume_moves_to_another_node_only_after_the_pod_on_the_old_node_is_deleted(
    control_plane,
):
    async def create(kind, name, **spec):
        meta = {"name": name, "namespace": "default" if kind.namespaced else ""}
        await control_plane.client.create(kind, msgspec.convert({"metadata": meta, "spec": spec}, kind.type))

    async def is_on(node):
        return [each.spec.node_name for each in await control_plane.list(VOLUME_ATTACHMENTS)] == [node]

    async def has_multi_attach_event():
        return any("Multi-Attach" in event.message for event in await control_plane.list(core.EVENTS))

    size = {"storage": "1Gi"}
    once = {"accessModes": ["ReadWriteOnce"], "storageClassName": "nas"}
    disk = {"targetPortal": "nas", "iqn": "iqn.2000-01.com.example:disk", "lun": 1}
    await create(core.PERSISTENT_VOLUMES, "disk", capacity=size, iscsi=disk, **once)
    await create(core.PERSISTENT_VOLUME_CLAIMS, "disk", resources={"requests": size}, **once)
    await control_plane.eventually(lambda: control_plane.list(core.SERVICE_ACCOUNTS, namespace="default"))
    volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "disk"}}]
    for node in "ab":
        await control_plane.node(node)
        await create(
            core.PODS, node, nodeName=node, containers=[{"name": "c", "image": "x"}], volumes=volumes
        )
    await control_plane.eventually(has_multi_attach_event)
    assert await is_on("a")
    await control_plane.client.delete(core.PODS, Key("default", "a"))
    await control_plane.eventually(lambda: is_on("b"))

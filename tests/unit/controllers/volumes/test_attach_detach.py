"""A volume for one node moves only after the first has let go of it."""

import msgspec

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.storage_v1 import VOLUME_ATTACHMENTS
from edgekube.api.resource import Key
from edgekube.controllers.volumes.attach_detach import plan


def test_an_exclusive_volume_is_on_one_node_at_a_time():
    assert plan({"a", "b"}, set(), in_use=(), exclusive=True) == (["a"], [], ["b"])
    assert plan({"b"}, {"a"}, in_use={"a"}, exclusive=True) == ([], [], ["b"])
    assert plan({"b"}, {"a"}, in_use=(), exclusive=True) == ([], ["a"], ["b"])
    assert plan({"a", "b"}, {"a"}, in_use={"a"}, exclusive=False) == (["b"], [], [])


async def test_an_iscsi_disk_goes_to_the_next_node_when_the_first_pod_is_gone(world):
    async def create(kind, name, **spec):
        meta = {"name": name, "namespace": "default" if kind.namespaced else ""}
        await world.client.create(kind, msgspec.convert({"metadata": meta, "spec": spec}, kind.type))

    async def is_on(node):
        return [each.spec.node_name for each in await world.list(VOLUME_ATTACHMENTS)] == [node]

    async def is_told():
        return any("Multi-Attach" in event.message for event in await world.list(core.EVENTS))

    size = {"storage": "1Gi"}
    once = {"accessModes": ["ReadWriteOnce"], "storageClassName": "nas"}
    disk = {"targetPortal": "nas", "iqn": "iqn.2000-01.com.example:disk", "lun": 1}
    await create(core.PERSISTENT_VOLUMES, "disk", capacity=size, iscsi=disk, **once)
    await create(core.PERSISTENT_VOLUME_CLAIMS, "disk", resources={"requests": size}, **once)
    await world.eventually(lambda: world.list(core.SERVICE_ACCOUNTS, namespace="default"))
    volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "disk"}}]
    for node in "ab":
        await world.node(node)
        await create(
            core.PODS, node, nodeName=node, containers=[{"name": "c", "image": "x"}], volumes=volumes
        )
    await world.eventually(is_told)
    assert await is_on("a")
    await world.client.delete(core.PODS, Key("default", "a"))
    await world.eventually(lambda: is_on("b"))

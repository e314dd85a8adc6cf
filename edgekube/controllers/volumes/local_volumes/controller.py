"""Maintains the LocalVolume of each local-path PersistentVolume."""

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import primary_of, report_of
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key, key_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.volumes.local_path_provisioner import CREATE_ON_NODE
from edgekube.controllers.volumes.local_volumes.persistent_volumes import new_local_volume


class LocalVolumeReconciler:
    """Creates and updates LocalVolumes."""

    def __init__(self, context: ControllerContext) -> None:
        self._volumes = context.informers.of(LOCAL_VOLUMES)
        self._persistent = context.informers.of(core.PERSISTENT_VOLUMES)
        self._nodes = context.informers.of(core.NODES)
        self._writer = ObjectWriter(context.client, self._volumes)
        self._persistent_writer = ObjectWriter(context.client, self._persistent)
        self.controller: Controller[Key] = Controller("local-volumes", self)
        self.controller.watch(self._volumes, lambda each: [key_of(each)])
        self.controller.watch(self._persistent, lambda each: [key_of(each)])
        self.controller.wait_for(self._nodes)

    async def reconcile(self, key: Key) -> None:
        """Take the next step for one volume."""
        if (persistent := self._persistent.get(key)) is None:
            return
        if (volume := self._volumes.get(key)) is None:
            if created := new_local_volume(persistent, {node.metadata.name: node for node in self._nodes}):
                await self._writer.create(created)
            return
        if CREATE_ON_NODE in persistent.metadata.annotations:
            await self._persistent_writer.patch(key, {"metadata": {"annotations": {CREATE_ON_NODE: None}}})
        primary = primary_of(volume)
        report = report_of(volume, primary.node) if primary else None
        if volume.spec.source and report and report.state == "Ready":
            await self._writer.update(replace(volume, spec=replace(volume.spec, source=None)))


def build(context: ControllerContext) -> Controller[Key]:
    """Create the LocalVolume controller."""
    return LocalVolumeReconciler(context).controller

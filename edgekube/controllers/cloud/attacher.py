"""Attaches cloud volumes as the VolumeAttachments of cloud.edgekube.io say (what CSI's external-attacher does)."""

from typing import Any

from edgekube.api.helpers.csi import CLOUD_DRIVER, DEVICE_PATHS
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import storage_v1
from edgekube.cloud.base import CloudError, VolumeProvider
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter, metadata_patch
from edgekube.controllers.cloud.load_balancers import IdleReconciler
from edgekube.controllers.cloud.plan import VOLUME_FINALIZER, finalizer_patch
from edgekube.controllers.context import ControllerContext

HANDLE = f"{CLOUD_DRIVER}/volume-handle"
PROVIDER_ID = f"{CLOUD_DRIVER}/provider-id"
"""Annotations of a VolumeAttachment: what to detach from where, should PersistentVolume or Node be gone by then."""
RETRY_SECONDS = 5.0


class CloudAttacher:
    """Keys are VolumeAttachments."""

    def __init__(self, context: ControllerContext, disks: VolumeProvider) -> None:
        of = context.informers.of
        self.attachments = of(storage.VOLUME_ATTACHMENTS)
        self.volumes = of(core.PERSISTENT_VOLUMES)
        self.nodes = of(core.NODES)
        self._disks = disks
        self._writer = ObjectWriter(context.client, self.attachments)

    async def reconcile(self, key: Key) -> float | None:
        """Attach or detach one volume."""
        found = self.attachments.get(key)
        if found is None:
            return None
        try:
            if found.metadata.deletion_timestamp:
                await self._detach(found)
            elif not (found.status and found.status.attached):
                await self._attach(found)
        except CloudError as error:
            field = "detachError" if found.metadata.deletion_timestamp else "attachError"
            await self._set_status(found, {field: {"message": str(error)}})
            return RETRY_SECONDS
        return None

    async def _attach(self, found: storage_v1.VolumeAttachment) -> None:
        volume = self.volumes.get(Key("", found.spec.source.persistent_volume_name))
        node = self.nodes.get(Key("", found.spec.node_name))
        if volume is None or volume.spec.csi is None or node is None:
            raise CloudError("the PersistentVolume or the Node does not exist")
        handle = volume.spec.csi.volume_handle
        machine = node.spec.provider_id
        if not machine:
            raise CloudError(f"node {node.metadata.name} is no instance of the cloud")
        if VOLUME_FINALIZER not in found.metadata.finalizers:
            await self._writer.patch(
                key_of(found),
                finalizer_patch(
                    found.metadata, present=True, annotations={HANDLE: handle, PROVIDER_ID: machine}
                ),
            )
        paths = await self._disks.attach(handle, machine)
        await self._set_status(
            found,
            {"attached": True, "attachError": None, "attachmentMetadata": {DEVICE_PATHS: " ".join(paths)}},
        )

    async def _detach(self, found: storage_v1.VolumeAttachment) -> None:
        if VOLUME_FINALIZER in found.metadata.finalizers:
            marks = found.metadata.annotations
            await self._disks.detach(marks[HANDLE], marks[PROVIDER_ID])
            await self._writer.patch(key_of(found), finalizer_patch(found.metadata, present=False))

    async def _set_status(self, found: storage_v1.VolumeAttachment, status: dict[str, Any]) -> None:
        await self._writer.patch(
            key_of(found), {**metadata_patch(found.metadata.uid), "status": status}, subresource="status"
        )


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller; idle if the provider has no volumes."""
    cloud = context.options.cloud
    if cloud is None or cloud.volumes is None:
        return Controller("cloud-attacher", IdleReconciler())
    logic = CloudAttacher(context, cloud.volumes)
    controller = Controller("cloud-attacher", logic)
    controller.watch(
        logic.attachments, lambda found: [key_of(found)] if found.spec.attacher == CLOUD_DRIVER else []
    )
    controller.wait_for(logic.volumes)
    controller.wait_for(logic.nodes)
    return controller

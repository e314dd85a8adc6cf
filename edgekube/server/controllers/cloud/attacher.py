"""Attaches and detaches cloud volumes for the VolumeAttachments of the cloud.edgekube.io driver.

It does the work of CSI's external-attacher.
"""

from typing import Any

from edgekube.api.helpers.csi import CLOUD_DRIVER, DEVICE_PATHS
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import storage_v1
from edgekube.api.validation.pods.attachments import MAX_MESSAGE_BYTES
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, finalizer_patch, metadata_patch
from edgekube.server.cloud.base import CloudError, VolumeProvider
from edgekube.server.controllers.cloud.load_balancers import IdleReconciler
from edgekube.server.controllers.cloud.plan import VOLUME_FINALIZER
from edgekube.server.controllers.context import ControllerContext

HANDLE = f"{CLOUD_DRIVER}/volume-handle"
"""The VolumeAttachment annotation that identifies the volume, in case its PersistentVolume is deleted first.
"""
PROVIDER_ID = f"{CLOUD_DRIVER}/provider-id"
"""The VolumeAttachment annotation that identifies the instance, in case its Node is deleted first."""
RETRY_SECONDS = 5.0


class CloudAttacher:
    """Calls the cloud provider to attach or detach the volume of each VolumeAttachment."""

    def __init__(self, context: ControllerContext, disks: VolumeProvider) -> None:
        of = context.informers.of
        self.attachments = of(storage.VOLUME_ATTACHMENTS)
        self.volumes = of(core.PERSISTENT_VOLUMES)
        self.nodes = of(core.NODES)
        self._disks = disks
        self._writer = ObjectWriter(context.client, self.attachments)

    async def reconcile(self, key: Key) -> float | None:
        """Attach or detach the cloud volume of one VolumeAttachment."""
        attachment = self.attachments.get(key)
        if attachment is None:
            return None
        try:
            if attachment.metadata.deletion_timestamp:
                await self._detach(attachment)
            elif not (attachment.status and attachment.status.attached):
                await self._attach(attachment)
        except CloudError as error:
            field = "detachError" if attachment.metadata.deletion_timestamp else "attachError"
            message = str(error).encode()[:MAX_MESSAGE_BYTES].decode(errors="ignore")
            await self._set_status(attachment, {field: {"message": message}})
            return RETRY_SECONDS
        return None

    async def _attach(self, attachment: storage_v1.VolumeAttachment) -> None:
        volume = self.volumes.get(Key("", attachment.spec.source.persistent_volume_name))
        node = self.nodes.get(Key("", attachment.spec.node_name))
        if volume is None or volume.spec.csi is None or node is None:
            raise CloudError("the PersistentVolume or the Node does not exist")
        handle = volume.spec.csi.volume_handle
        provider_id = node.spec.provider_id
        if not provider_id:
            raise CloudError(f"node {node.metadata.name} is not a cloud instance: it has no spec.providerID")
        if VOLUME_FINALIZER not in attachment.metadata.finalizers:
            await self._writer.patch(
                key_of(attachment),
                finalizer_patch(
                    attachment,
                    VOLUME_FINALIZER,
                    present=True,
                    annotations={HANDLE: handle, PROVIDER_ID: provider_id},
                ),
            )
        paths = await self._disks.attach(handle, provider_id)
        await self._set_status(
            attachment,
            {"attached": True, "attachError": None, "attachmentMetadata": {DEVICE_PATHS: " ".join(paths)}},
        )

    async def _detach(self, attachment: storage_v1.VolumeAttachment) -> None:
        if VOLUME_FINALIZER in attachment.metadata.finalizers:
            annotations = attachment.metadata.annotations
            await self._disks.detach(annotations[HANDLE], annotations[PROVIDER_ID])
            await self._writer.patch(
                key_of(attachment), finalizer_patch(attachment, VOLUME_FINALIZER, present=False)
            )

    async def _set_status(self, attachment: storage_v1.VolumeAttachment, status: dict[str, Any]) -> None:
        await self._writer.patch(
            key_of(attachment),
            {**metadata_patch(attachment.metadata.uid), "status": status},
            subresource="status",
        )


def build(context: ControllerContext) -> Controller[Key]:
    """Create the cloud volume attacher. It does nothing if the provider does not support volumes."""
    cloud = context.options.cloud
    if cloud is None or cloud.volumes is None:
        return Controller("cloud-attacher", IdleReconciler())
    reconciler = CloudAttacher(context, cloud.volumes)
    controller = Controller("cloud-attacher", reconciler)
    controller.watch(
        reconciler.attachments, lambda found: [key_of(found)] if found.spec.attacher == CLOUD_DRIVER else []
    )
    controller.wait_for(reconciler.volumes)
    controller.wait_for(reconciler.nodes)
    return controller

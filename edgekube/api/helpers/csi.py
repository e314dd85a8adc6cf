"""CSI volume names and records that the agent and the controllers share (pkg/volume/csi)."""

from hashlib import sha256

import msgspec

from edgekube.api.types import core_v1

DRIVERS_ANNOTATION = "edgekube.io/csi-drivers"
"""The Node annotation that maps each CSI driver name to its `RegisteredDriver`, as JSON."""
NODE_ID_ANNOTATION = "csi.volume.kubernetes.io/nodeid"
CLOUD_DRIVER = "cloud.edgekube.io"
"""The provisioner, attacher and driver name for the disks of the cloud provider."""
DEVICE_PATHS = "devicePaths"
"""The `attachmentMetadata` key with the space-separated paths at which a cloud disk may appear on the node.
"""


class RegisteredDriver(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """A CSI driver that is registered on a node.

    `endpoint` is the socket of the CSI driver itself. `socket` is the plugin registration socket of the
    driver's registrar. The other fields come from the driver's NodeGetInfo response.
    """

    node_id: str
    topology: dict[str, str] = {}
    max_volumes: int = 0
    endpoint: str = ""
    socket: str = ""


def attachable(spec: core_v1.PersistentVolumeSpec) -> core_v1.CSIPersistentVolumeSource | None:
    """Return the CSI source to use in a PersistentVolume's VolumeAttachments.

    The result is None if the volume is neither a CSI volume nor an iSCSI disk, and therefore needs no
    VolumeAttachment.

    An iSCSI disk gets a synthetic CSI source, although no CSI driver attaches the disk. Its VolumeAttachment
    only gives one node permission to mount the disk, because mounting it on two nodes at once would corrupt
    it.
    """
    if (disk := spec.iscsi) is None:
        return spec.csi
    return core_v1.CSIPersistentVolumeSource(
        driver="iscsi.edgekube.io", volume_handle=f"{disk.target_portal}:{disk.iqn}:{disk.lun}"
    )


def attachment_name(source: core_v1.CSIPersistentVolumeSource, node: str) -> str:
    """Return the name of the VolumeAttachment that attaches a volume to a node."""
    return "csi-" + sha256(f"{source.volume_handle}{source.driver}{node}".encode()).hexdigest()


def unique_volume_name(driver: str, handle: str) -> str:
    """Return the name under which a volume appears in a Node's `status.volumesInUse`."""
    return f"kubernetes.io/csi/{driver}^{handle}"

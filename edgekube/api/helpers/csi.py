"""Names and records of CSI volumes that nodes and controllers share (pkg/volume/csi)."""

from hashlib import sha256

import msgspec

from edgekube.api.types import core_v1

DRIVERS_ANNOTATION = "edgekube.io/csi-drivers"
"""Annotation of a Node: its RegisteredDrivers by name, as JSON."""
NODE_ID_ANNOTATION = "csi.volume.kubernetes.io/nodeid"
CLOUD_DRIVER = "cloud.edgekube.io"
"""Provisioner, attacher and driver of the cloud provider's disks."""
DEVICE_PATHS = "devicePaths"
"""In its attachmentMetadata: where the disk may appear on the node, with blanks between."""


class RegisteredDriver(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """A CSI driver on a node: what NodeGetInfo said, the driver's socket (`endpoint`) and its registrar's."""

    node_id: str
    topology: dict[str, str] = {}
    max_volumes: int = 0
    endpoint: str = ""
    socket: str = ""


def attachable(spec: core_v1.PersistentVolumeSpec) -> core_v1.CSIPersistentVolumeSource | None:
    """
    Return as what a volume gets VolumeAttachments; None if it needs none.

    Nobody attaches an iSCSI disk: there the object is a node's permission to mount it. Two at once would destroy it.
    """
    if (disk := spec.iscsi) is None:
        return spec.csi
    return core_v1.CSIPersistentVolumeSource(
        driver="iscsi.edgekube.io", volume_handle=f"{disk.target_portal}:{disk.iqn}:{disk.lun}"
    )


def attachment_name(source: core_v1.CSIPersistentVolumeSource, node: str) -> str:
    """Return the name of a volume's VolumeAttachment to a node."""
    return "csi-" + sha256(f"{source.volume_handle}{source.driver}{node}".encode()).hexdigest()


def unique_volume_name(driver: str, handle: str) -> str:
    """Return a volume's name in a Node's status.volumesInUse."""
    return f"kubernetes.io/csi/{driver}^{handle}"

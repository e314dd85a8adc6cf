"""The messages of the CSI Node service that the agent uses.

They are defined in csi.proto in container-storage-interface/spec.
"""

from typing import Annotated

from msgspec import field

from edgekube.lib.formats.protobuf import Message


class Topology(Message, frozen=True):
    """The topology labels that describe a node's location."""

    segments: Annotated[dict[str, str], 1] = field(default_factory=dict)


class NodeGetInfoResponse(Message, frozen=True):
    """The node's ID, volume limit and topology, as reported by a CSI driver."""

    node_id: Annotated[str, 1] = ""
    max_volumes_per_node: Annotated[int, 2] = 0
    accessible_topology: Annotated[Topology | None, 3] = None


class RPC(Message, frozen=True):
    """An optional capability of a CSI driver's Node service, identified by its enum value."""

    type: Annotated[int, 1] = 0


class NodeServiceCapability(Message, frozen=True):
    """One capability of a CSI driver's Node service."""

    rpc: Annotated[RPC | None, 1] = None


class NodeGetCapabilitiesResponse(Message, frozen=True):
    """All capabilities of a CSI driver's Node service."""

    capabilities: Annotated[tuple[NodeServiceCapability, ...], 1] = ()


class MountVolume(Message, frozen=True):
    """The options for mounting a volume as a file system."""

    fs_type: Annotated[str, 1] = ""
    mount_flags: Annotated[tuple[str, ...], 2] = ()
    volume_mount_group: Annotated[str, 3] = ""


class AccessMode(Message, frozen=True):
    """A volume's access mode, as a CSI enum value."""

    mode: Annotated[int, 1] = 0


class VolumeCapability(Message, frozen=True):
    """The access mode of a volume, and whether it is used as a block device or a file system."""

    block: Annotated[Message | None, 1] = None
    mount: Annotated[MountVolume | None, 2] = None
    access_mode: Annotated[AccessMode | None, 3] = None


class NodeStageVolumeRequest(Message, frozen=True):
    """A request to mount a volume once for all pods of the node."""

    volume_id: Annotated[str, 1] = ""
    publish_context: Annotated[dict[str, str], 2] = field(default_factory=dict)
    staging_target_path: Annotated[str, 3] = ""
    volume_capability: Annotated[VolumeCapability | None, 4] = None
    secrets: Annotated[dict[str, str], 5] = field(default_factory=dict)
    volume_context: Annotated[dict[str, str], 6] = field(default_factory=dict)


class NodeUnstageVolumeRequest(Message, frozen=True):
    """A request to unmount a volume from its staging path."""

    volume_id: Annotated[str, 1] = ""
    staging_target_path: Annotated[str, 2] = ""


class NodePublishVolumeRequest(Message, frozen=True):
    """A request to mount a volume for one pod."""

    volume_id: Annotated[str, 1] = ""
    publish_context: Annotated[dict[str, str], 2] = field(default_factory=dict)
    staging_target_path: Annotated[str, 3] = ""
    target_path: Annotated[str, 4] = ""
    volume_capability: Annotated[VolumeCapability | None, 5] = None
    readonly: Annotated[bool, 6] = False
    secrets: Annotated[dict[str, str], 7] = field(default_factory=dict)
    volume_context: Annotated[dict[str, str], 8] = field(default_factory=dict)


class CapacityRange(Message, frozen=True):
    """The size that a volume must have."""

    required_bytes: Annotated[int, 1] = 0


class NodeExpandVolumeRequest(Message, frozen=True):
    """A request to grow a volume that is mounted at `volume_path`."""

    volume_id: Annotated[str, 1] = ""
    volume_path: Annotated[str, 2] = ""
    capacity_range: Annotated[CapacityRange | None, 3] = None
    staging_target_path: Annotated[str, 4] = ""
    volume_capability: Annotated[VolumeCapability | None, 5] = None
    secrets: Annotated[dict[str, str], 6] = field(default_factory=dict)


class NodeUnpublishVolumeRequest(Message, frozen=True):
    """A request to unmount a volume from one pod."""

    volume_id: Annotated[str, 1] = ""
    target_path: Annotated[str, 2] = ""

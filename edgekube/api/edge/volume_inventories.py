"""Defines the VolumeInventory kind, which lists the data of local-path volumes on one node's disks.

A LocalVolume records where the data should be. An inventory records where it is, which can differ after the
server was restored from a snapshot. It has the name of its node, and is deleted with the Node.

A node can invent entries. An entry can therefore delay pods after a restore, but only the owner selects data.
"""

import re
from collections.abc import Iterable
from typing import Annotated, NamedTuple

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1

MAX_ENTRIES = 256
MAX_PEERS = 8
MAX_PATH_LENGTH = 768
_DIRECTORY_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*_[a-z0-9][a-z0-9-]*_[a-z0-9][a-z0-9.-]*")
_Epoch = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class HeldData(_Value, frozen=True, kw_only=True):
    """One node's data of one volume."""

    path: str
    """The volume's directory, whose name is VOLUME_NAMESPACE_CLAIM."""
    epoch: _Epoch = 0
    """The epoch of the data that the node has or had as the primary."""
    is_live: bool = False
    """Whether that data is still in the volume's directory, where pods can write to it."""
    copy_epoch: _Epoch = 0
    """The epoch of the node's standby copy, or 0 if it has no complete one."""
    is_unreadable: bool = False
    """Whether the disk is not mounted or has failed, so that the data is unknown."""
    peers: tuple[str, ...] = ()
    """The other primary and standby nodes that the node last received for the volume."""
    is_forgotten: bool = False
    """Whether a restore of the server has lost the volume. The server sets this field."""

    @property
    def directory_name(self) -> str:
        """The last element of the path, which is the same on all nodes."""
        return self.path.rpartition("/")[2]

    @property
    def volume(self) -> str:
        """The name of the PersistentVolume."""
        return self.directory_name.partition("_")[0]

    @property
    def claim(self) -> Key:
        """The claim for which the volume was created."""
        namespace, _, name = self.directory_name.partition("_")[2].partition("_")
        return Key(namespace, name)

    @property
    def newest_epoch(self) -> int:
        """The highest epoch of any of the data."""
        return max(self.epoch, self.copy_epoch)

    @property
    def is_usable(self) -> bool:
        """Whether the entry stands for more than an incomplete copy or an unreadable disk."""
        return self.is_live or self.newest_epoch > 0


class VolumeInventorySpec(_Value, frozen=True, kw_only=True):
    """The owner's decisions about a node's data."""

    selected: tuple[str, ...] = ()
    """The paths of data without a volume. The next claim with the name in such a path receives that data."""


class VolumeInventoryStatus(_Value, frozen=True, kw_only=True):
    """A node's last report."""

    data: tuple[HeldData, ...] = ()
    """One entry for each volume's directory."""
    is_truncated: bool = False
    """Whether the node has more entries than it can report."""
    is_awaited: bool = False
    """Whether the server was restored since the node last reported."""
    is_unknown: bool = False
    """Whether that restore also lacked the replaced store, so that the node may have any volume's data."""


class VolumeInventory(_Value, frozen=True, kw_only=True):
    """The data of local-path volumes on one node's disks."""

    api_version: str = msgspec.field(default_factory=lambda: "edgekube.io/v1")
    kind: str = msgspec.field(default_factory=lambda: "VolumeInventory")
    metadata: meta_v1.ObjectMeta
    spec: VolumeInventorySpec = VolumeInventorySpec()
    status: VolumeInventoryStatus = VolumeInventoryStatus()


class Holding(NamedTuple):
    """An entry of an inventory, with its node."""

    node: str
    data: HeldData


def is_volume_path(path: str) -> bool:
    """Return whether a path can be the directory of a local-path volume."""
    root, *names = path.split("/")
    is_plain = not root and path.isprintable() and len(path) <= MAX_PATH_LENGTH and ".." not in names
    return is_plain and bool(names and _DIRECTORY_NAME.fullmatch(names[-1]))


def owned_by(node: meta_v1.ObjectMeta) -> tuple[meta_v1.OwnerReference, ...]:
    """Return the owner references of a Node's inventory."""
    return (meta_v1.OwnerReference(api_version="v1", kind="Node", name=node.name, uid=node.uid),)


def holdings(inventories: Iterable[VolumeInventory]) -> list[Holding]:
    """Return the entries of all inventories, with the newest data first."""
    found = (Holding(each.metadata.name, data) for each in inventories for data in each.status.data)
    return sorted(found, key=lambda each: (-each.data.newest_epoch, not each.data.is_live, each.node))


def unclaimed_data(
    inventories: Iterable[VolumeInventory],
    volumes: Iterable[LocalVolume],
    *,
    persistent: Iterable[core_v1.PersistentVolume],
) -> list[Holding]:
    """Return the data for which its node has no role, and which no other kind of PersistentVolume uses."""
    placed = {(volume.metadata.name, each.node) for volume in volumes for each in volume.spec.placements}
    managed = {name for name, _ in placed}
    sources = (
        each.spec.local or each.spec.host_path for each in persistent if each.metadata.name not in managed
    )
    used = {source.path.rstrip("/") for source in sources if source}
    return [
        each
        for each in holdings(inventories)
        if (each.data.volume, each.node) not in placed and each.data.path not in used
    ]


def describe_data(data: HeldData) -> str:
    """Return a phrase such as "a standby copy of version 7"."""
    if data.is_unreadable:
        return "missing or unreadable data" if data.is_forgotten else "a disk that it cannot read"
    if data.is_live:
        return f"the data of version {data.epoch}"
    if data.copy_epoch:
        return f"a standby copy of version {data.copy_epoch}"
    return f"set-aside data of version {data.epoch}" if data.epoch else "an incomplete copy"

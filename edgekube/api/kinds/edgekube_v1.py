"""The resources of the edgekube.io group that describe the cluster's health, pushed images and volumes.

The kinds that describe health are read-only and are not in the store. The server derives them from other
objects and from metrics.
"""

from typing import Literal

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.problems import ListedProblem
from edgekube.api.edge.pushed_images import REGISTRY_SUBRESOURCE, PushedImage
from edgekube.api.edge.volume_inventories import VolumeInventory
from edgekube.api.resource import Durability, Resource, Scope
from edgekube.api.types import meta_v1
from edgekube.lib.problems import Problem

BoardStatus = Literal["Ready", "NotReady", "Offline", "Stopped", "Joining"]
Health = Literal["Critical", "Warning", "Autonomous", "Healthy"]
"""The health levels, from worst to best.

Critical means that something does not work. Warning means that something is going to fail. Autonomous means
that the node is offline, and that this is not a fault.
"""


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class BoardUsage(_Value, frozen=True, kw_only=True):
    """The latest metrics of a board. A field is None if the board has no sensor for it."""

    time: str
    """The time at which the server received the metrics."""
    cpu_percent: int
    memory_percent: int
    disk_percent: int
    network_kbps: int | None = None
    temperature_celsius: int | None = None
    flash_wear_percent: int | None = None
    wifi_signal_dbm: int | None = None
    under_voltage_count: int | None = None
    """The number of under-voltage events since boot."""
    network_bytes: int | None = None
    """The network traffic since boot."""
    flash_written_bytes: int | None = None
    """The bytes written since the file system was created. An NVMe drive reports its lifetime total."""
    data_today_bytes: int | None = None
    """The network traffic since midnight on the board. It is compared with the data budget."""
    data_month_bytes: int | None = None
    """The network traffic since the first day of the month on the board."""
    flash_today_bytes: int | None = None
    """The amount of data written to flash since midnight on the board.

    It is compared with the flash budget.
    """


class BoardWorkload(_Value, frozen=True, kw_only=True):
    """The pods on one node that belong to the same controller, or one pod without a controller."""

    namespace: str
    kind: str
    name: str
    restarts: int = 0
    unready_pod: str = ""
    """The name of a pod that is not ready, or "" if all are. The list of problems has the cause."""


class Board(_Value, frozen=True, kw_only=True):
    """A summary of one Node's health and hardware. It has the name, UID and labels of the Node."""

    metadata: meta_v1.ObjectMeta
    status: BoardStatus
    since: str
    health: Health
    unschedulable: bool = False
    zone: str = ""
    model: str = ""
    serial: str = ""
    address: str = ""
    external_address: str = ""
    """The address at which the node's ports are published, for example outside of a sandbox."""
    version: str = ""
    security_updates: int | None = None
    """The number of packages with a pending security update, or None if it is unknown or out of date."""
    manual_updates: int = 0
    """The number of those packages that need a manual update, such as a Raspberry Pi's kernel."""
    package_lists_time: str = ""
    """The time at which the node's lists of security updates were published."""
    reboot_required: bool | None = None
    kernel: str = ""
    firmware: str = ""
    boot_id: str = ""
    memory_bytes: int = 0
    data_budget_bytes: int | None = None
    flash_budget_bytes: int | None = None
    pods: int = 0
    workloads: tuple[BoardWorkload, ...] = ()
    usage: BoardUsage | None = None
    problems: tuple[Problem, ...] = ()
    """The current problems, with the most severe first."""

    @property
    def is_online(self) -> bool:
        """Whether the node is reporting to the server, which means that its metrics are current."""
        return self.status in {"Ready", "NotReady"}


class Interruption(_Value, frozen=True, kw_only=True):
    """A period during which a board (a node's hardware) had a health problem."""

    metadata: meta_v1.ObjectMeta
    node: str
    """The name of the node, or "" for the type ServerDown, which is a period in which no server ran."""
    zone: str = ""
    type: str
    """The type of the problem.

    After an offline node reconnects, this becomes the cause of the outage, which is PowerLoss,
    ConnectionLoss, Reboot or Stopped.
    """
    summary: str
    start: str
    end: str = ""


VolumeStatus = Literal["Ready", "Pending", "Moving", "Restoring", "Offline", "Missing", "Stranded"]
"""Offline and Stranded mean that the volume's node is offline or was removed."""


class VolumeCopy(_Value, frozen=True, kw_only=True):
    """A complete copy of a volume on a standby node."""

    node: str
    time: str = ""
    """The time of the data in the copy, or "" if it is unknown."""
    is_current: bool = False
    """Whether both nodes are online, and a recent check found no change since the copy."""


class VolumeSummary(_Value, frozen=True, kw_only=True):
    """The location and the protection of a local-path volume. It has the namespace and name of the claim."""

    metadata: meta_v1.ObjectMeta
    volume: str
    """The name of the PersistentVolume and of the LocalVolume."""
    node: str
    """The node on which pods use the volume."""
    status: Literal[VolumeStatus, "Retained"]
    """Retained means that the claim was deleted. Only `edgekube volume list` builds such summaries."""
    progress: str = ""
    """The current step of a move or a recovery."""
    used_bytes: int | None = None
    standby_nodes: tuple[str, ...] = ()
    """All standby nodes. One that is not in `copies` can still have a copy from before a failed restore."""
    copies: tuple[VolumeCopy, ...] = ()
    backup_time: str = ""
    """The time of the newest backup, or "" if there is none."""
    set_aside: tuple[str, ...] = ()
    """The directories with older data that nodes have kept, each as NODE:PATH."""
    problems: tuple[Problem, ...] = ()
    """The current problems, with the most severe first."""


READ_VERBS = ("get", "list", "watch")
BOARDS = Resource(
    "edgekube.io",
    "v1",
    "Board",
    "boards",
    Board,
    scope=Scope.CLUSTER,
    singular="board",
    verbs=READ_VERBS,
    subresources=("history",),
    durability=Durability.VOLATILE,
)
INTERRUPTIONS = Resource(
    "edgekube.io",
    "v1",
    "Interruption",
    "interruptions",
    Interruption,
    scope=Scope.CLUSTER,
    singular="interruption",
    verbs=READ_VERBS,
    durability=Durability.VOLATILE,
)
VOLUME_SUMMARIES = Resource(
    "edgekube.io",
    "v1",
    "VolumeSummary",
    "volumesummaries",
    VolumeSummary,
    singular="volumesummary",
    verbs=READ_VERBS,
    durability=Durability.VOLATILE,
)
PROBLEMS = Resource(
    "edgekube.io", "v1", "Problem", "problems", ListedProblem, singular="problem", verbs=("get", "list")
)
"""This resource is built for each request and never stored, so it is not in RESOURCES."""
PUSHED_IMAGES = Resource(
    "edgekube.io",
    "v1",
    "PushedImage",
    "pushedimages",
    PushedImage,
    subresources=("status", REGISTRY_SUBRESOURCE),
)
LOCAL_VOLUMES = Resource(
    "edgekube.io",
    "v1",
    "LocalVolume",
    "localvolumes",
    LocalVolume,
    scope=Scope.CLUSTER,
    subresources=("status", "archive", "backups"),
)
VOLUME_INVENTORIES = Resource(
    "edgekube.io", "v1", "VolumeInventory", "volumeinventories", VolumeInventory, scope=Scope.CLUSTER
)

RESOURCES = (BOARDS, INTERRUPTIONS, LOCAL_VOLUMES, PUSHED_IMAGES, VOLUME_INVENTORIES, VOLUME_SUMMARIES)

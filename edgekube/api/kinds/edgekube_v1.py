"""
The resources and types of the edgekube.io group, which describe the health of nodes and workloads.

All kinds are read-only and kept in memory. The server derives them from other objects and from metrics.
"""

from typing import Literal

import msgspec

from edgekube.api.resource import Durability, Resource, Scope
from edgekube.api.types import meta_v1

BoardStatus = Literal["Ready", "NotReady", "Offline", "Stopped", "Joining"]
Health = Literal["Critical", "Warning", "Autonomous", "Healthy"]
"""Worst first. Critical: something does not work. Warning: it will not. Autonomous: no link, which is no fault."""


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class BoardProblem(_Value, frozen=True, kw_only=True):
    """Something that is wrong with a board, and what to do about it."""

    type: str
    """A Node condition, a BoardStatus, NoLink or CutOff."""
    severity: Health
    since: str
    summary: str
    """As a label: "Too hot"."""
    singular: str
    """After the board's name: "is too hot"."""
    plural: str
    """After a number: "boards are too hot"."""
    part: str = ""
    """Where on the board to look: power, chip, card or net."""
    message: str = ""
    remedy: str = ""
    command: str = ""


class BoardUsage(_Value, frozen=True, kw_only=True):
    """A board's newest figures; None where it has no sensor."""

    time: str
    """When the server received them."""
    cpu_percent: int
    memory_percent: int
    disk_percent: int
    network_kbps: int | None = None
    temperature_celsius: int | None = None
    flash_wear_percent: int | None = None
    wifi_signal_dbm: int | None = None
    under_voltage_count: int | None = None
    """Since boot, as are the next two."""
    network_megabytes: int | None = None
    flash_written_megabytes: int | None = None
    data_today_bytes: int | None = None
    """Since the board's midnight, as is the next: what its budgets are compared with."""
    flash_today_bytes: int | None = None


class BoardWorkload(_Value, frozen=True, kw_only=True):
    """The pods of one controller on a board, or a pod without one."""

    namespace: str
    kind: str
    name: str
    restarts: int = 0
    reason: str = ""
    """Why a pod is not ready, e.g. CrashLoopBackOff; "" when all are."""
    pod: str = ""
    since: str = ""


class Board(_Value, frozen=True, kw_only=True):
    """One row a Node, with its name, uid and labels."""

    metadata: meta_v1.ObjectMeta
    status: BoardStatus
    since: str
    health: Health
    unschedulable: bool = False
    place: str = ""
    model: str = ""
    serial: str = ""
    address: str = ""
    version: str = ""
    kernel: str = ""
    firmware: str = ""
    boot_id: str = ""
    memory_bytes: int = 0
    data_budget_bytes: int | None = None
    flash_budget_bytes: int | None = None
    pods: int = 0
    workloads: tuple[BoardWorkload, ...] = ()
    usage: BoardUsage | None = None
    problems: tuple[BoardProblem, ...] = ()
    """Worst first."""

    @property
    def is_online(self) -> bool:
        """Whether the board reports, so that its figures are of now."""
        return self.status in {"Ready", "NotReady"}


class Interruption(_Value, frozen=True, kw_only=True):
    """A time during which a board had a problem."""

    metadata: meta_v1.ObjectMeta
    board: str
    place: str = ""
    type: str
    """The problem's; once a silent board is back, what it was: PowerLoss, LinkLoss, Reboot or Stopped."""
    summary: str
    start: str
    end: str = ""


class WorkloadProblem(_Value, frozen=True, kw_only=True):
    """The most specific cause of a workload's failure, and its remedy. A healthy workload has no such object."""

    metadata: meta_v1.ObjectMeta
    workload_kind: str
    workload_name: str
    type: str
    """The cause in CamelCase, for example ImagePullFailed."""
    severity: Health
    """Critical if no pod is ready, Autonomous if its nodes are expected to be offline, and otherwise Warning."""
    since: str
    ready: int
    desired: int
    nodes: tuple[str, ...] = ()
    """Up to 100 of the nodes on which the problem occurs."""
    summary: str
    """The words that follow the workload's name, for example "keeps restarting"."""
    message: str
    remedy: str
    command: str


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
WORKLOAD_PROBLEMS = Resource(
    "edgekube.io",
    "v1",
    "WorkloadProblem",
    "workloadproblems",
    WorkloadProblem,
    singular="workloadproblem",
    verbs=READ_VERBS,
    durability=Durability.VOLATILE,
)

RESOURCES = (BOARDS, INTERRUPTIONS, WORKLOAD_PROBLEMS)

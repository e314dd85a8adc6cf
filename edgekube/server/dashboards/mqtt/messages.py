"""Define the JSON payloads that dashboards receive over MQTT.

The name of a field ends with its unit. Amounts of data are in bytes, fractions are in percent, and times are
in RFC 3339 format. docs/reference/mqtt-topics.md is generated from the docstrings of the fields.
"""

from enum import StrEnum
from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from edgekube.api.kinds import edgekube_rollouts_v1 as rollouts
from edgekube.api.kinds.edgekube_v1 import BoardStatus, Health, VolumeStatus
from edgekube.lib.json_types import JsonObject

SubjectHealth = Literal[Health, "Unknown"]


class _Payload(msgspec.Struct, frozen=True, rename="camel"):
    pass


class FleetState(_Payload, frozen=True, kw_only=True):
    """The health of all servers, nodes and workloads."""

    health: Literal["Critical", "Warning", "Unknown", "Healthy"]
    """The severity of the worst problem, where `Unknown` means that not all checks have run."""
    problem: bool | None
    """Whether there is a failure or a warning. It is null instead of false until all checks have run."""
    summary: str
    """The worst problems in one line, or what is not ready if there is no problem."""
    remedy: str
    """The remedy for the worst problem, or an empty string."""
    command: str
    """The shell command that belongs to that remedy, or an empty string."""
    problem_count: int
    """The number of failures and warnings."""
    silenced_count: int
    """The number of silenced problems, which the other fields omit."""
    problems: tuple[JsonObject, ...]
    """The 20 worst problems, with the worst first."""
    nodes: int
    """The number of nodes."""
    nodes_ready: int
    """The number of nodes that are ready."""
    workloads: int
    """The number of Deployments, StatefulSets and DaemonSets."""
    workloads_ready: int
    """The number of workloads that have no problem and all of whose pods are ready."""
    server_backup_time: str
    """The time of the server's newest backup at the backup destination, or an empty string if unknown."""
    backup_problem: bool | None
    """Whether the backups of the server or of a volume have a problem. It can be null like `problem`."""


class _SubjectState(_Payload, frozen=True, kw_only=True):
    """The fields that nodes, workloads and volumes take from the list of problems."""

    problem: bool | None
    """Whether it needs attention, which is false during a normal start or an expected outage.

    It is null instead of false until all checks have run.
    """
    problems: tuple[str, ...]
    """The types of all problems, with the worst first."""
    message: str
    """The details of the worst problem, or an empty string."""
    remedy: str
    """The remedy for the worst problem, or an empty string."""
    command: str
    """The shell command that belongs to that remedy, or an empty string."""


class NodeState(_SubjectState, frozen=True, kw_only=True):
    """The health and the measurements of one node."""

    status: BoardStatus
    """The state of the node's agent."""
    since: str
    """The time at which the node entered this status."""
    online: bool
    """Whether the node is connected to the server."""
    health: SubjectHealth
    """The severity of the worst problem.

    `Autonomous` means that the node is expected to be offline, and `Unknown` that not all checks have run.
    """
    reason: str
    """The type of the worst problem, or an empty string."""
    summary: str
    """All problems in a few words, or else a state such as `Working` or `Not checked yet`."""
    unschedulable: bool
    """Whether the node is cordoned."""
    workloads: tuple[str, ...] = ()
    """The workloads that have pods on the node, each as `KIND/NAMESPACE.NAME`."""
    pods: int
    """The number of pods on the node that have not terminated."""
    zone: str
    """The value of the node's label `topology.kubernetes.io/zone`."""
    model: str
    """The model of the board."""
    version: str
    """The version of the agent."""
    security_updates: int | None
    """The number of packages with a pending security update, or null if that is unknown."""
    package_lists_time: str
    """The time at which the node's lists of security updates were published, or an empty string."""
    reboot_required: bool | None
    """Whether an installed update needs a reboot, or null if that is unknown."""
    kernel: str
    """The version of the kernel."""
    firmware: str
    """The version of the board's firmware."""
    time: str | UnsetType = UNSET
    """The time at which the server received the measurements."""
    cpu_percent: int | UnsetType = UNSET
    """The CPU usage, as an average of all cores."""
    memory_percent: int | UnsetType = UNSET
    """The share of the memory that is in use."""
    disk_percent: int | UnsetType = UNSET
    """The share in use of the file system that holds the agent's data."""
    temperature_celsius: int | UnsetType = UNSET
    """The temperature of the processor."""
    flash_wear_percent: int | UnsetType = UNSET
    """The share of the disk's lifetime that is used up, which is an estimate for SD cards."""
    wifi_signal_dbm: int | UnsetType = UNSET
    """The strength of the Wi-Fi signal."""
    under_voltage_count: int | UnsetType = UNSET
    """The number of times that the supply voltage was too low since boot."""
    network_bytes_per_second: int | UnsetType = UNSET
    """The current network traffic in both directions, in steps of 125."""
    network_bytes: int | UnsetType = UNSET
    """The network traffic since boot."""
    flash_written_bytes: int | UnsetType = UNSET
    """The bytes written since the file system was created. An NVMe drive reports its lifetime total."""
    data_today_bytes: int | UnsetType = UNSET
    """The network traffic since midnight on the node."""
    data_month_bytes: int | UnsetType = UNSET
    """The network traffic since the first day of the month on the node."""
    flash_today_bytes: int | UnsetType = UNSET
    """The disk writes since midnight on the node."""


class WorkloadState(_SubjectState, frozen=True, kw_only=True):
    """The health of one Deployment, StatefulSet or DaemonSet."""

    desired: int
    """The number of pods that should run."""
    ready: int
    """The number of ready pods, which excludes those on offline nodes."""
    health: SubjectHealth
    """The severity of the problem.

    `Autonomous` means that its nodes are expected to be offline, and `Unknown` that not all checks have run.
    """
    reason: str
    """The type of the problem, `Starting` if pods are not ready yet, or an empty string."""
    since: str
    """The time at which the problem began, or an empty string."""
    summary: str
    """The summary of the problem, or else a state such as `Starting`, `Working` or `Not checked yet`."""
    nodes: tuple[str, ...]
    """The nodes on which the problem occurs."""


class VolumeState(_SubjectState, frozen=True, kw_only=True):
    """The location and the protection of one local-path volume."""

    status: VolumeStatus
    """The state of the volume's data."""
    node: str
    """The node on which pods use the volume."""
    used_bytes: int | UnsetType = UNSET
    """The approximate size of the data, which is absent until the node has measured it."""
    standbys: tuple[str, ...]
    """The other nodes that have a complete copy."""
    copy_time: str
    """The time of the newest standby copy, or an empty string."""
    copy_is_current: bool
    """Whether the last check found no change since that copy."""
    backup_time: str
    """The time of the newest backup, or an empty string."""
    summary: str
    """The summary of the worst problem, or else the status."""


class RolloutWave(_Payload, frozen=True, kw_only=True):
    """The progress of one wave of a staged rollout."""

    name: str
    """The name of the wave."""
    phase: rollouts.WavePhase
    """The progress of the wave."""
    total: int
    """The number of nodes in the wave."""
    updated: int
    """The number of online nodes that run the new revision."""
    failed: int
    """The number of nodes on which the update has failed."""
    offline: int
    """The number of nodes that are offline, or that cannot be updated for another reason."""


class RolloutNode(_Payload, frozen=True, kw_only=True):
    """The progress of one node in a staged rollout."""

    name: str
    """The name of the node."""
    wave: str
    """The name of the node's wave, or an empty string for a pinned node."""
    state: rollouts.NodeState
    """The progress of the node."""
    reason: str
    """The reason for the state, such as `DownloadDeferred`, or an empty string."""
    message: str
    """The details of the state, or an empty string."""


class RolloutState(_Payload, frozen=True, kw_only=True):
    """The progress of the staged rollout of one workload."""

    workload: str
    """The workload, as `KIND/NAMESPACE.NAME`."""
    phase: rollouts.ReportedPhase
    """The progress of the rollout. `Failed` means that too many nodes failed while they were catching up."""
    reason: str
    """The reason for the phase, or an empty string."""
    message: str
    """A sentence that explains the phase."""
    revision: str
    """The hash of the pod template that is rolled out."""
    images: tuple[str, ...]
    """The container images of that pod template."""
    since: str
    """The time at which the rollout started."""
    waves: tuple[RolloutWave, ...]
    """The progress of each wave, in order."""
    nodes: tuple[RolloutNode, ...]
    """The progress of each node, with the nodes that need attention first."""
    omitted_nodes: int
    """The number of nodes that are missing from `nodes`, because the message would exceed 48 kB."""


class Refusal(StrEnum):
    """The reasons for which the server refuses a command."""

    UNKNOWN_COMMAND = "UnknownCommand"
    """The command does not exist, or not for this kind of object."""
    NOT_ALLOWED = "NotAllowed"
    """The `--allow` setting does not include the command, or it would restart `host-changes`."""
    RETAINED = "Retained"
    """The broker delivered the command from its retained messages."""
    INVALID_PAYLOAD = "InvalidPayload"
    """The payload is too long, or lacks the time or a required value."""
    WRONG_TIME = "WrongTime"
    """The time in the payload differs from the server's clock by more than five minutes."""
    ALREADY_RUN = "AlreadyRun"
    """This command, or a later one of the same name, has already run."""
    NOT_FOUND = "NotFound"
    """The node or workload does not exist."""
    NODE_OFFLINE = "NodeOffline"
    """The node cannot reboot, because it is not connected."""
    NO_ROLLOUT = "NoRollout"
    """No pod would restart, because the workload is paused or has the update strategy `OnDelete`."""
    REJECTED = "Rejected"
    """The API server rejected the change, for example because of an admission policy."""
    BUSY = "Busy"
    """Too many commands are waiting or running."""


class Fault(StrEnum):
    """The reasons for which a command fails, in addition to the types of workload problems."""

    SERVER_ERROR = "ServerError"
    """The server could not store the change."""
    REBOOT_FAILED = "RebootFailed"
    """The agent could not reboot its machine."""
    DELETED = "Deleted"
    """The node or workload was deleted before the command finished."""
    TIMEOUT = "Timeout"
    """The reboot or restart did not finish within ten minutes."""


CommandStatus = Literal["refused", "accepted", "succeeded", "failed"]


class CommandResult(_Payload, frozen=True, kw_only=True):
    """The result of one command."""

    command: str
    """The name of the command."""
    request: str
    """The payload of the command, by which a sender recognizes its own results."""
    status: CommandStatus
    """The outcome, where `accepted` means that another result follows."""
    reason: str
    """The explanation of a refusal or a failure, or an empty string."""
    message: str
    """The outcome in a sentence."""
    time: str
    """The time of this result."""

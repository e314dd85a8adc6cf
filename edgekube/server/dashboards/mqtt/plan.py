"""Build the retained MQTT messages for nodes, workloads and the whole fleet.

Each function returns payloads by topic. An empty payload deletes the retained message. The functions in this
module do no I/O.
"""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Literal

import msgspec

from edgekube.api.edge.problems import ListedProblem, ProblemList
from edgekube.api.edge.staged_rollouts import reported_state
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.kinds.edgekube_v1 import Board, VolumeSummary
from edgekube.lib.json_types import JsonObject
from edgekube.server.dashboards.mqtt.home_assistant import (
    board_device,
    fleet_device,
    object_device,
    workload_device,
)
from edgekube.server.dashboards.mqtt.messages import (
    FleetState,
    NodeState,
    RolloutNode,
    RolloutState,
    RolloutWave,
    SubjectHealth,
    VolumeState,
    WorkloadState,
)
from edgekube.server.dashboards.mqtt.topics import (
    FLEET,
    NODE,
    OFFLINE,
    ONLINE,
    DashboardTopics,
    TopicSubject,
)
from edgekube.server.health.pod_failures import MAX_MESSAGE, printable

Retained = dict[str, bytes]
PROBLEM_FIELDS = ("reason", "subject", "severity", "summary", "remedy", "command", "since")
MAX_PROBLEMS = 20
"""The number of problems in the fleet's state. Home Assistant does not record attributes above 16 KiB."""
NAMED_PROBLEMS = 2
"""The number of problems in the fleet's summary."""
BACKUP_REASONS = ("Backup", "ServerBackup", "Snapshot")
"""The prefixes of the reasons that concern backups."""
BYTES_PER_KILOBIT = 125
MAX_ROLLOUT_BYTES = 48_000
"""The size limit for the state of a rollout. The server's own broker accepts packets of up to 64 KiB."""
NODE_ORDER = (
    "Failed",
    "Reverting",
    "Switching",
    "Downloading",
    "Waiting",
    "Deferred",
    "Offline",
    "Pinned",
    "Pending",
    "Updated",
)
"""The states of nodes in a rollout. If the message is too large, the last ones are omitted."""


def plan_board(board: Board, topics: DashboardTopics, *, problems: ProblemList) -> Retained:
    """Return the retained MQTT messages that describe a node, as payloads by topic.

    The payload of the `state` topic includes measurements only while the node is online.
    """
    subject = TopicSubject(NODE, board.metadata.name)
    own = problems.of(subject.in_problems)
    worst = own[0] if own else None
    state = NodeState(
        status=board.status,
        since=board.since,
        online=board.is_online,
        health=_health(worst, is_complete=problems.is_complete),
        **_problem_fields(own, is_complete=problems.is_complete),
        reason=worst.reason if worst else "",
        summary=", ".join(each.title for each in own)
        or (_working(problems) if board.status == "Ready" else board.status),
        unschedulable=board.unschedulable,
        workloads=tuple(f"{each.kind.lower()}/{each.namespace}.{each.name}" for each in board.workloads),
        pods=board.pods,
        zone=board.zone,
        model=board.model,
        version=board.version,
        security_updates=board.security_updates,
        package_lists_time=board.package_lists_time,
        reboot_required=board.reboot_required,
        kernel=board.kernel,
        firmware=board.firmware,
    )
    usage = msgspec.structs.asdict(board.usage) if board.usage else {}
    if (kilobits := usage.pop("network_kbps", None)) is not None:
        usage["network_bytes_per_second"] = kilobits * BYTES_PER_KILOBIT
    measured = msgspec.structs.replace(
        state, **{name: each for name, each in usage.items() if each is not None}
    )
    return _messages(
        subject,
        topics,
        device=board_device(board, msgspec.to_builtins(measured), topics=topics),
        availability=ONLINE if board.is_online else OFFLINE,
        state=measured if board.is_online else state,
    )


def plan_workload(
    subject: TopicSubject, workload: Any, *, problems: ProblemList, topics: DashboardTopics
) -> Retained:
    """Return the retained MQTT messages that describe a workload, as payloads by topic.

    Args:
        subject: The kind and name of the workload, as they appear in topics.
        workload: The Deployment, StatefulSet or DaemonSet.
        problems: The problems of the whole cluster.
        topics: The MQTT topics of the cluster.
    """
    own = problems.of(subject.in_problems)
    problem = own[0] if own else None
    ready, desired = _counts(subject, workload)
    if problem and "ready" in problem.values:
        # The status of a DaemonSet omits the pods on offline nodes.
        ready, desired = int(problem.values["ready"]), int(problem.values["desired"])
    starting = "Starting" if ready < desired else ""
    state = WorkloadState(
        desired=desired,
        ready=ready,
        health=_health(problem, is_complete=problems.is_complete),
        **_problem_fields(own, is_complete=problems.is_complete),
        reason=problem.reason if problem else starting,
        since=problem.since if problem else "",
        summary=(
            problem.summary.removesuffix(".")
            if problem
            else starting or (_working(problems) if desired else "No pods are requested")
        ),
        nodes=problem.nodes if problem else (),
    )
    return _messages(
        subject, topics, device=workload_device(subject, topics), availability=ONLINE, state=state
    )


def plan_rollout(subject: TopicSubject, rollout: StagedRollout, *, topics: DashboardTopics) -> Retained:
    """Return the retained MQTT messages that describe a staged rollout, as payloads by topic."""
    status = rollout.status
    phase, message = reported_state(status)
    state = RolloutState(
        workload=f"{status.workload_kind.lower()}/{rollout.metadata.namespace}.{status.workload_name}",
        phase=phase,
        reason=status.reason,
        message=printable(message, 2 * MAX_MESSAGE),
        revision=status.revision,
        images=status.images,
        since=status.started_at,
        waves=tuple(RolloutWave(**msgspec.structs.asdict(wave)) for wave in status.waves),
        nodes=(),
        omitted_nodes=len(status.nodes),
    )
    nodes = [
        RolloutNode(
            name=node.name,
            wave=node.wave,
            state=node.state,
            reason=printable(node.reason),
            message=printable(node.message, MAX_MESSAGE),
        )
        for node in sorted(status.nodes, key=lambda node: NODE_ORDER.index(node.state))
    ]
    room = MAX_ROLLOUT_BYTES - len(msgspec.json.encode(state))
    count = sum(size <= room for size in accumulate(len(msgspec.json.encode(node)) + 1 for node in nodes))
    state = msgspec.structs.replace(state, nodes=tuple(nodes[:count]), omitted_nodes=len(nodes) - count)
    return _messages(subject, topics, device=object_device(subject, topics), availability=ONLINE, state=state)


def plan_volume(
    subject: TopicSubject, volume: VolumeSummary, *, problems: ProblemList, topics: DashboardTopics
) -> Retained:
    """Return the retained MQTT messages that describe a volume, as payloads by topic."""
    assert volume.status != "Retained"  # Only the CLI builds such summaries.
    own = problems.of(subject.in_problems)
    state = VolumeState(
        status=volume.status,
        node=volume.node,
        used_bytes=msgspec.UNSET if volume.used_bytes is None else volume.used_bytes,
        standbys=tuple(each.node for each in volume.copies),
        copy_time=max((each.time for each in volume.copies), default=""),
        copy_is_current=any(each.is_current for each in volume.copies),
        backup_time=volume.backup_time,
        **_problem_fields(own, is_complete=problems.is_complete),
        summary=own[0].summary.removesuffix(".") if own else volume.status,
    )
    return _messages(subject, topics, device=object_device(subject, topics), availability=ONLINE, state=state)


def plan_fleet(
    boards: Sequence[Board],
    workloads: Mapping[TopicSubject, Any],
    *,
    problems: ProblemList,
    server_backup_time: str = "",
    topics: DashboardTopics,
) -> Retained:
    """Return the retained MQTT messages that summarize the health of all servers, nodes and workloads.

    Args:
        boards: The health summary of each node.
        workloads: All Deployments, StatefulSets and DaemonSets.
    """
    shown = problems.shown
    faults = [each for each in shown if each.severity != "Info"]
    counts = (
        _counts(subject, each) for subject, each in workloads.items() if not problems.of(subject.in_problems)
    )
    workloads_ready = sum(ready >= desired for ready, desired in counts)
    workload_count = len(workloads)
    nodes_ready = sum(board.status == "Ready" for board in boards)
    if shown:
        more = len(shown) - NAMED_PROBLEMS
        summary = ", ".join(each.summary.removesuffix(".") for each in shown[:NAMED_PROBLEMS])
        summary += f", and {more} more" if more > 0 else ""
    elif problems.silenced:
        summary = f"No problems, apart from {len(problems.silenced)} silenced"
    elif nodes_ready < len(boards) or workloads_ready < workload_count:
        summary = (
            f"No problems, with {nodes_ready} of {len(boards)} nodes and {workloads_ready} of "
            f"{workload_count} workloads ready"
        )
    else:
        summary = "All nodes and workloads are healthy"
    has_backup_problem = any(
        each.reason.startswith(BACKUP_REASONS) for each in problems.items if not each.is_silenced
    )
    state = FleetState(
        health=_fleet_health(problems),
        problem=_flag(is_found=bool(faults), is_complete=problems.is_complete),
        summary=summary,
        remedy=faults[0].remedy if faults else "",
        command=faults[0].command if faults else "",
        problem_count=len(faults),
        silenced_count=len(problems.silenced),
        problems=tuple(map(_entry, shown[:MAX_PROBLEMS])),
        nodes=len(boards),
        nodes_ready=nodes_ready,
        workloads=workload_count,
        workloads_ready=workloads_ready,
        server_backup_time=server_backup_time,
        backup_problem=_flag(is_found=has_backup_problem, is_complete=problems.is_complete),
    )
    return _messages(FLEET, topics, device=fleet_device(topics), availability=ONLINE, state=state)


def plan_removal(subject: TopicSubject, topics: DashboardTopics) -> Retained:
    """Return the empty MQTT messages that delete a node's or workload's retained topics.

    The availability topic is deleted last. If the removal is interrupted, that topic remains and shows that
    the removal must be repeated.
    """
    return dict(reversed(_messages(subject, topics, device=None, availability=b"", state=None).items()))


def _flag(*, is_found: bool, is_complete: bool) -> bool | None:
    """Return None if a problem may be missing, so that no automation takes a new leader for a recovery."""
    return is_found if is_found or is_complete else None


def _problem_fields(problems: Sequence[ListedProblem], *, is_complete: bool) -> dict[str, Any]:
    has_fault = any(each.severity != "Info" for each in problems)
    return {
        "problem": _flag(is_found=has_fault, is_complete=is_complete),
        "problems": tuple(each.reason for each in problems),
        "message": problems[0].public_message if problems else "",
        "remedy": problems[0].remedy if problems else "",
        "command": problems[0].command if problems else "",
    }


def _working(problems: ProblemList) -> str:
    return "Working" if problems.is_complete else "Not checked yet"


def _entry(problem: ListedProblem) -> JsonObject:
    return {name: getattr(problem, name) for name in PROBLEM_FIELDS} | {"message": problem.public_message}


def _fleet_health(problems: ProblemList) -> Literal["Critical", "Warning", "Unknown", "Healthy"]:
    if problems.shown and (severity := problems.shown[0].severity) != "Info":
        return severity
    return "Healthy" if problems.is_complete else "Unknown"


def _health(worst: ListedProblem | None, *, is_complete: bool) -> SubjectHealth:
    if worst is None:
        return "Healthy" if is_complete else "Unknown"
    return "Autonomous" if worst.severity == "Info" else worst.severity


def _counts(subject: TopicSubject, workload: Any) -> tuple[int, int]:
    """Return the numbers of ready and desired pods in a workload's own status."""
    if subject.kind == "daemonset":
        return workload.status.number_ready or 0, workload.status.desired_number_scheduled or 0
    return workload.status.ready_replicas or 0, workload.spec.replicas or 0


def _messages(
    subject: TopicSubject,
    topics: DashboardTopics,
    *,
    device: JsonObject | None,
    availability: bytes,
    state: msgspec.Struct | None,
) -> Retained:
    trees: dict[str, object] = {topics.of(subject, "state"): state}
    if topics.discovery_prefix:
        trees[topics.discovery(subject)] = device
    encoded = {topic: msgspec.json.encode(tree) if tree else b"" for topic, tree in trees.items()}
    return {topics.of(subject, "availability"): availability, **encoded}

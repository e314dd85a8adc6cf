"""Compute the summary of a node's health and hardware that dashboards display.

The inputs are the Node object, the node's pods and its statistics. The result is an object of the API kind
`Board` (edgekube.io/v1). The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse
from typing import get_args

import msgspec

from edgekube.api import quantity
from edgekube.api.edge.board_annotations import (
    CONNECTION_ANNOTATION,
    FIRMWARE_ANNOTATION,
    INTERMITTENT,
    REBOOT_ANNOTATION,
    REBOOT_FAILURE_ANNOTATION,
    REBOOT_TIME_ANNOTATION,
    SERIAL_ANNOTATION,
    VERSION_ANNOTATION,
    WEBSOCKET_LABEL,
)
from edgekube.api.edge.budgets import DATA_BUDGET, FLASH_BUDGET, read_budgets
from edgekube.api.edge.host_changes import MISSED_ANNOTATION
from edgekube.api.edge.labels import BOARD_MODEL
from edgekube.api.edge.node_conditions import (
    AGENT_PROBLEM_PREFIX,
    AGENT_STOPPED,
    CONNECTION_FLAPPING,
    KUBELET_STOPPED,
    SHUTTING_DOWN,
    split_condition_message,
)
from edgekube.api.edge.os_updates import read_os_updates
from edgekube.api.edge.pod_rollouts import only_downloads
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.edgekube_v1 import Board, BoardStatus, BoardWorkload, Health
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.debian_packages import is_tested_podman
from edgekube.lib.problems import Problem, Severity, Subject
from edgekube.lib.problems.catalog import AGENT_REASONS
from edgekube.lib.problems.catalog.effects import NOT_READY_CAUSES
from edgekube.lib.problems.catalog.nodes import ENTRIES as NODE_ENTRIES
from edgekube.server.health.pod_failures import (
    MAX_MESSAGE,
    not_ready_since,
    printable,
    without_parked_pods,
    workload_of,
)
from edgekube.server.health.usage import StatsSample, usage_of

ZONE_LABEL = "topology.kubernetes.io/zone"
STORAGE_LABEL = "edgekube.io/storage"
COMMON_OUTAGE_SECONDS = 60
"""Nodes that go offline within this time of each other are assumed to have a common cause."""
MAX_PROBLEMS = 8
"""The maximum number of problems in a Board. A node controls this list, and every dashboard receives it."""
MAX_WORKLOADS = 110
"""The maximum number of workloads in a Board."""
SUPPLIES = {
    "Raspberry Pi 5": "5.1 V and 5 A",
    "Raspberry Pi 4": "5.1 V and 3 A",
    "Raspberry Pi": "5.1 V and 2.5 A",
}
"""The power supply ratings by model name prefix, from the Raspberry Pi documentation. The first one wins."""
OFFLINE_MESSAGES = {
    "Offline": "It stopped responding. It reported no problem before that.",
    "ExpectedOffline": (
        "Its connection is marked as intermittent, so this outage raises no alarm. The server "
        "cannot determine whether the node has power and still runs its pods."
    ),
    "ZoneOffline": (
        "All nodes in this zone went offline in the same minute, so the site has probably lost its "
        "network or power."
    ),
    "Stopped": "It was shut down, or its agent was stopped.",
    "Joining": "It was approved to join, but has not connected to the server's MQTT broker yet.",
}
"""The messages for nodes that are not connected and therefore cannot report a cause."""


def plan_board(
    node: core_v1.Node,
    pods: Iterable[core_v1.Pod],
    *,
    sample: StatsSample | None,
    before: Board | None,
    now: float,
    is_zone_offline: bool,
    is_rebooting: bool = False,
) -> Board:
    """Build a node's Board, the object that summarizes the node's health for dashboards.

    Args:
        node: The Node object.
        pods: The pods that are bound to the node.
        sample: The node's latest statistics, or None if there are none.
        before: The node's previous Board, or None if there is none.
        now: The current Unix time.
        is_zone_offline: Whether the node's zone has several nodes, and all of them went offline together.
        is_rebooting: Whether the node has recently gone down for a requested reboot.
    """
    meta = node.metadata
    info = node.status.node_info
    status, since = status_of(node)
    if status == "Offline" and before is not None and before.status == "Stopped":
        # The Lease of a stopped node is expected to expire, so keep the status Stopped.
        status = before.status
        since = before.since
    problems = sorted(_problems(node, status, since=since, is_zone_offline=is_zone_offline), key=_rank)[
        :MAX_PROBLEMS
    ]
    if is_rebooting:
        subject = Subject.node(meta.name)
        problems = [Problem(reason="Rebooting", message="", subject=subject, since=since)]
    cpus, memory = (_capacity(node, name) for name in ("cpu", "memory"))
    active = [pod for pod in pods if pod.status.phase not in TERMINAL_PHASES]
    # An offline node does not know that its pods were deleted, so it still runs them.
    running = [pod for pod in active if status in OFFLINE_MESSAGES or not pod.metadata.deletion_timestamp]
    budgets = read_budgets(meta.annotations)
    updates = read_os_updates(meta.annotations)
    return Board(
        metadata=meta_v1.ObjectMeta(
            name=meta.name, uid=meta.uid, creation_timestamp=meta.creation_timestamp, labels=meta.labels
        ),
        status=status,
        since=since,
        health=_health(problems[0]) if problems else "Healthy",
        unschedulable=bool(node.spec.unschedulable),
        zone=meta.labels.get(ZONE_LABEL, ""),
        model=_model(node),
        serial=printable(meta.annotations.get(SERIAL_ANNOTATION, "")),
        firmware=printable(meta.annotations.get(FIRMWARE_ANNOTATION, "")),
        address=_address(node, "InternalIP"),
        external_address=_address(node, "ExternalIP"),
        version=printable(meta.annotations.get(VERSION_ANNOTATION, "")),
        security_updates=updates.current_count(now),
        manual_updates=updates.manual if updates.current_count(now) else 0,
        package_lists_time=format_time(updates.lists_time),
        reboot_required=updates.reboot_required,
        kernel=printable(info.kernel_version if info else ""),
        boot_id=printable(info.boot_id if info else ""),
        memory_bytes=memory,
        pods=len(active),
        workloads=_workloads(without_parked_pods(running)),
        data_budget_bytes=budgets.data,
        flash_budget_bytes=budgets.flash,
        usage=usage_of(sample, cpus=cpus, memory=memory) if sample else None,
        problems=tuple(problems),
    )


def with_usage(board: Board, node: core_v1.Node, *, sample: StatsSample) -> Board:
    """Return a copy of a Board (a node's health summary) with updated usage metrics.

    Args:
        board: The current Board.
        node: The Node object, which provides the CPU capacity.
        sample: The node's latest statistics.
    """
    return msgspec.structs.replace(
        board, usage=usage_of(sample, cpus=_capacity(node, "cpu"), memory=board.memory_bytes)
    )


def status_of(node: core_v1.Node) -> tuple[BoardStatus, str]:
    """Return a node's dashboard status, such as "Offline", and when that status began (RFC 3339).

    The status is derived from the node's Ready condition.
    """
    ready = _ready(node)
    if ready is None or ready.reason == "NodeStatusNeverUpdated":
        return "Joining", node.metadata.creation_timestamp
    since = ready.last_transition_time or node.metadata.creation_timestamp
    if ready.reason == KUBELET_STOPPED:
        return "Stopped", since
    if ready.status == "False" or ready.reason == CONNECTION_FLAPPING:
        return "NotReady", since
    return "Ready" if ready.status == "True" else "Offline", since


def seconds_in_status(node: core_v1.Node, now: float) -> float:
    """Return for how long a node has had its status, for comparison with a grace period.

    The time comes from the node's clock, and stays wrong after that clock is corrected. A time in the future
    therefore counts like one in the past. Otherwise, the grace period would last until then.
    """
    return abs(now - parse_time(status_of(node)[1]))


def went_offline_together(nodes: Sequence[core_v1.Node]) -> bool:
    """Return whether there are at least two nodes and all of them went offline at the same time."""
    if len(nodes) < 2 or any(status_of(node)[0] != "Offline" for node in nodes):
        return False
    times = [parse_time(status_of(node)[1]) for node in nodes]
    return max(times) - min(times) <= COMMON_OUTAGE_SECONDS


def _problems(
    node: core_v1.Node, status: BoardStatus, *, since: str, is_zone_offline: bool
) -> Iterator[Problem]:
    subject = Subject.node(node.metadata.name)
    active = {
        each.type: each for each in node.status.conditions if each.status == "True" and each.type != "Ready"
    }
    reported = [
        _agent_problem(each, subject)
        for kind, each in active.items()
        if kind.startswith(AGENT_PROBLEM_PREFIX)
    ]

    def problem(reason: str, message: str, *, began: str = "") -> Problem:
        return Problem(
            reason=reason,
            message=printable(message, MAX_MESSAGE),
            subject=subject,
            values=_values(node),
            variant=_variant(node, reason, active=active),
            since=began or since,
        )

    if status in OFFLINE_MESSAGES:
        kind = _outage(node, is_zone_offline=is_zone_offline) if status == "Offline" else status
        yield problem(kind, _offline_message(kind, _variant(node, kind, active=active), reported=reported))
        return
    causes = [each for each in reported if each.reason in NOT_READY_CAUSES]
    if status == "NotReady" and (ready := _ready(node)):
        yield msgspec.structs.replace(problem(status, ready.message), caused_by=(subject,) if causes else ())
    yield from sorted(reported, key=lambda each: each not in causes)
    for kind, each in active.items():
        # A node must not imitate a state that only the server can determine.
        if kind in {*OFFLINE_MESSAGES, "NotReady", "Rebooting", "NoNodes", "OtherCondition"}:
            continue
        if kind in NODE_ENTRIES:
            yield problem(kind, each.message, began=each.last_transition_time)
        elif not kind.startswith(AGENT_PROBLEM_PREFIX):
            other = problem("OtherCondition", f"{kind}: {each.message}", began=each.last_transition_time)
            yield other.with_values(condition=printable(kind))
    yield from (problem("PodmanUntested", message) for message in _untested_runtime(node))
    yield from _failed_reboot(node, subject)
    yield from _missed_changes(node, subject)


def _missed_changes(node: core_v1.Node, subject: Subject) -> Iterator[Problem]:
    if MISSED_ANNOTATION in node.metadata.annotations:
        message = "A restore of the server removed the changes that it was waiting for."
        yield Problem(reason="HostChangesMissed", message=message, subject=subject)


def _offline_message(kind: str, variant: str, *, reported: Sequence[Problem]) -> str:
    if variant == "OfflineAfterUnderVoltage":
        return "Its supply voltage was too low before it went offline."
    if kind == "Offline" and reported:
        return f"It stopped responding. Before that, it reported {reported[0].reason}."
    if variant == "BehindReverseProxy":
        return "Either the server's reverse proxy is down, or the node has lost its network or power."
    return OFFLINE_MESSAGES[kind]


def is_reboot_requested(node: core_v1.Node) -> bool:
    """Return whether the owner has requested the end of a node's current boot."""
    info = node.status.node_info
    return info is not None and node.metadata.annotations.get(REBOOT_ANNOTATION) == info.boot_id


def _failed_reboot(node: core_v1.Node, subject: Subject) -> Iterator[Problem]:
    """Yield a problem if the last request to end the node's current boot has failed."""
    annotations = node.metadata.annotations
    requested_at, _, message = annotations.get(REBOOT_FAILURE_ANNOTATION, "").partition(" ")
    if message and is_reboot_requested(node) and annotations.get(REBOOT_TIME_ANNOTATION, "") == requested_at:
        yield Problem(reason="RebootFailed", message=printable(message, MAX_MESSAGE), subject=subject)


def _untested_runtime(node: core_v1.Node) -> Iterator[str]:
    info = node.status.node_info
    runtime, _, version = (info.container_runtime_version if info else "").partition("://")
    if runtime == "podman" and not is_tested_podman(version):
        yield f"edgekube is not tested with podman {printable(version)}."


def _outage(node: core_v1.Node, *, is_zone_offline: bool) -> str:
    if node.metadata.annotations.get(CONNECTION_ANNOTATION) == INTERMITTENT:
        return "ExpectedOffline"
    return "ZoneOffline" if is_zone_offline else "Offline"


def _values(node: core_v1.Node) -> dict[str, str]:
    rating = next((text for start, text in SUPPLIES.items() if _model(node).startswith(start)), "")
    return {
        "rating": f" ({rating})" if rating else "",
        "supply": rating or "the power supply that its manufacturer specifies",
        "zone": node.metadata.labels.get(ZONE_LABEL, ""),
    }


def _variant(node: core_v1.Node, kind: str, *, active: Mapping[str, core_v1.NodeCondition]) -> str:
    """Return the variant of a problem's remedy that suits the node's other state, or "" for the default.

    Args:
        kind: The reason of the problem.
        active: The node's conditions that are true, by type.
    """
    ready = _ready(node) or core_v1.NodeCondition(type="Ready", status="")
    has_no_card = node.metadata.labels.get(STORAGE_LABEL, "sd") != "sd"
    message = active[kind].message if kind in active else ""
    causes = {
        ("Offline", "OfflineAfterUnderVoltage"): "UnderVoltage" in active,
        ("Offline", "BehindReverseProxy"): WEBSOCKET_LABEL in node.metadata.labels,
        ("ZoneOffline", "BehindReverseProxy"): WEBSOCKET_LABEL in node.metadata.labels,
        ("Stopped", "AgentStopped"): ready.message == AGENT_STOPPED,
        ("Stopped", "ShutDown"): ready.reason == KUBELET_STOPPED,
        ("NotReady", "UnstableConnection"): ready.reason == CONNECTION_FLAPPING,
        ("NotReady", "ShuttingDown"): SHUTTING_DOWN in ready.message,
        ("Throttled", "ThrottledByVoltage"): "UnderVoltage" in active,
        ("Throttled", "ThrottledByHeat"): "HighTemperature" in active,
        ("FlashWorn", "WornDisk"): has_no_card,
        ("ReadonlyFilesystem", "ReadonlyDisk"): has_no_card,
        ("SlowDisk", "SlowOtherDisk"): has_no_card,
        ("OverBudget", "OverDataBudget"): DATA_BUDGET in message and FLASH_BUDGET not in message,
        ("OverBudget", "OverFlashBudget"): FLASH_BUDGET in message and DATA_BUDGET not in message,
    }
    return next((cause for (reason, cause), applies in causes.items() if reason == kind and applies), "")


def _agent_problem(condition: core_v1.NodeCondition, subject: Subject) -> Problem:
    """Return the problem that an agent reports in a condition. A node can use only the reasons of agents."""
    reason = condition.type.removeprefix(AGENT_PROBLEM_PREFIX)
    message, values = split_condition_message(condition.message)
    return Problem(
        reason=reason if reason in AGENT_REASONS else "AgentProblem",
        message=printable(message, MAX_MESSAGE),
        subject=subject,
        variant=values.pop("variant", ""),
        values=values,
        since=condition.last_transition_time,
    )


def _health(worst: Problem) -> Health:
    return "Autonomous" if worst.severity == "Info" or worst.reason == "ZoneOffline" else worst.severity


def _rank(problem: Problem) -> int:
    return get_args(Severity).index(problem.severity)


def _ready(node: core_v1.Node) -> core_v1.NodeCondition | None:
    return find_condition(node.status.conditions, "Ready")


def _address(node: core_v1.Node, kind: str) -> str:
    return printable(next((each.address for each in node.status.addresses if each.type == kind), ""))


def _capacity(node: core_v1.Node, name: str) -> int:
    return max(0, min(int(quantity.parse(node.status.capacity.get(name, "0"))), 1 << 50))


def _model(node: core_v1.Node) -> str:
    """Return a node's hardware model in readable form.

    For example, raspberry-pi-4-model-b-rev-1.5 becomes "Raspberry Pi 4 Model B".
    """
    return node.metadata.labels.get(BOARD_MODEL, "").partition("-rev-")[0].replace("-", " ").title()


def _workloads(pods: Iterable[core_v1.Pod]) -> tuple[BoardWorkload, ...]:
    groups: dict[Subject, list[core_v1.Pod]] = {}
    for pod in filterfalse(only_downloads, pods):
        groups.setdefault(workload_of(pod), []).append(pod)
    return tuple(
        BoardWorkload(
            namespace=key.namespace,
            kind=key.kind,
            name=key.name,
            restarts=sum(each.restart_count for pod in groups[key] for each in pod.status.container_statuses),
            unready_pod=next(
                (pod.metadata.name for pod in groups[key] if not_ready_since(pod) is not None), ""
            ),
        )
        for key in sorted(groups, key=lambda key: (key.namespace, key))[:MAX_WORKLOADS]
    )

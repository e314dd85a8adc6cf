"""Compute the summary of a node's health and hardware that dashboards display.

The inputs are the Node object, the node's pods and its statistics. The result is an object of the API kind
`Board` (edgekube.io/v1). The functions in this module do no I/O.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import get_args

import msgspec

from edgekube.api import quantity
from edgekube.api.edge.board_annotations import (
    CONNECTION_ANNOTATION,
    FIRMWARE_ANNOTATION,
    LINK_KINDS,
    SERIAL_ANNOTATION,
)
from edgekube.api.edge.budgets import DATA_BUDGET, FLASH_BUDGET, read_budgets
from edgekube.api.edge.labels import BOARD_MODEL
from edgekube.api.edge.node_conditions import (
    AGENT_PROBLEM_PREFIX,
    AGENT_STOPPED,
    CONNECTION_FLAPPING,
    KUBELET_STOPPED,
    NODE_NOT_READY,
    SHUTTING_DOWN,
)
from edgekube.api.edge.pod_readiness import is_marked_not_ready
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.edgekube_v1 import Board, BoardProblem, BoardStatus, BoardWorkload, Health
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.debian_packages import is_tested_podman
from edgekube.server.health.pod_failures import (
    MAX_MESSAGE,
    not_ready_since,
    printable,
    without_parked_pods,
    workload_of,
)
from edgekube.server.health.remedies import (
    AGENT_PROBLEM,
    CONDITIONS,
    OTHER_CONDITION,
    PODMAN_UNTESTED,
    SPECIFIC_CAUSES,
    STATES,
    Remedy,
    describe,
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
REASON = re.compile(r"[A-Z][A-Za-z0-9]{0,62}")
OFFLINE_MESSAGES = {
    "Offline": "It stopped responding. It reported no problem before that.",
    "ExpectedOffline": (
        "Its connection is marked as intermittent or metered, so this outage raises no alarm. The server "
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
    is_zone_offline: bool,
) -> Board:
    """Build a node's Board, the object that summarizes the node's health for dashboards.

    Args:
        node: The Node object.
        pods: The pods that are bound to the node.
        sample: The node's latest statistics, or None if there are none.
        before: The node's previous Board, or None if there is none.
        is_zone_offline: Whether the node's zone has several nodes, and all of them went offline together.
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
    cpus, memory = (_capacity(node, name) for name in ("cpu", "memory"))
    active = [pod for pod in pods if pod.status.phase not in TERMINAL_PHASES]
    # An offline node does not know that its pods were deleted, so it still runs them.
    running = [pod for pod in active if status in OFFLINE_MESSAGES or not pod.metadata.deletion_timestamp]
    budgets = read_budgets(meta.annotations)
    return Board(
        metadata=meta_v1.ObjectMeta(
            name=meta.name, uid=meta.uid, creation_timestamp=meta.creation_timestamp, labels=meta.labels
        ),
        status=status,
        since=since,
        health=problems[0].severity if problems else "Healthy",
        unschedulable=bool(node.spec.unschedulable),
        zone=meta.labels.get(ZONE_LABEL, ""),
        model=_model(node),
        serial=printable(meta.annotations.get(SERIAL_ANNOTATION, "")),
        firmware=printable(meta.annotations.get(FIRMWARE_ANNOTATION, "")),
        address=_address(node, "InternalIP"),
        external_address=_address(node, "ExternalIP"),
        version=printable(info.kubelet_version if info else ""),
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


def went_offline_together(nodes: Sequence[core_v1.Node]) -> bool:
    """Return whether there are at least two nodes and all of them went offline at the same time."""
    if len(nodes) < 2 or any(status_of(node)[0] != "Offline" for node in nodes):
        return False
    times = [parse_time(status_of(node)[1]) for node in nodes]
    return max(times) - min(times) <= COMMON_OUTAGE_SECONDS


def _problems(
    node: core_v1.Node, status: BoardStatus, *, since: str, is_zone_offline: bool
) -> Iterator[BoardProblem]:
    problem = partial(describe, name=node.metadata.name, model=_model(node))
    active_conditions = {
        printable(each.type): each
        for each in node.status.conditions
        if each.status == "True" and each.type != "Ready"
    }
    if status in OFFLINE_MESSAGES:
        expected = node.metadata.annotations.get(CONNECTION_ANNOTATION) in LINK_KINDS
        kind: str = (
            status
            if status != "Offline"
            else "ExpectedOffline"
            if expected
            else "ZoneOffline"
            if is_zone_offline
            else status
        )
        reported = [
            _agent_reason(each) for each in active_conditions if each.startswith(AGENT_PROBLEM_PREFIX)
        ]
        message = OFFLINE_MESSAGES[kind]
        if kind == "Offline" and "UnderVoltage" in active_conditions:
            message = "Its supply voltage was too low before it went offline."
        elif kind == "Offline" and reported:
            message = f"It stopped responding. Before that, it reported {reported[0]}."
        yield problem(kind, _remedy(node, kind, active=active_conditions), since=since, message=message)
        return
    if status == "NotReady" and (ready := _ready(node)):
        remedy = _remedy(node, status, active=active_conditions)
        yield problem(status, remedy, since=since, message=printable(ready.message, MAX_MESSAGE))
    for kind, each in active_conditions.items():
        details = {
            "since": each.last_transition_time or since,
            "message": printable(each.message, MAX_MESSAGE),
        }
        if kind.startswith(AGENT_PROBLEM_PREFIX):
            yield problem(_agent_reason(kind), AGENT_PROBLEM, **details)
        elif kind not in STATES:
            yield problem(kind, _remedy(node, kind, active=active_conditions), **details)
    info = node.status.node_info
    runtime, _, version = (info.container_runtime_version if info else "").partition("://")
    if runtime == "podman" and not is_tested_podman(version):
        message = f"edgekube is not tested with podman {printable(version)}."
        yield problem("PodmanUntested", PODMAN_UNTESTED, since=since, message=message)


def _remedy(node: core_v1.Node, kind: str, *, active: Mapping[str, core_v1.NodeCondition]) -> Remedy:
    """Return the remedy for one problem of a node, taking the node's other state into account.

    Args:
        kind: The type of the problem.
        active: The node's conditions that are true, by type.
    """
    ready = _ready(node) or core_v1.NodeCondition(type="Ready", status="")
    has_no_card = node.metadata.labels.get(STORAGE_LABEL, "sd") != "sd"
    message = active[kind].message if kind in active else ""
    causes = {
        ("Offline", "OfflineAfterUnderVoltage"): "UnderVoltage" in active,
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
    for (problem, cause), applies in causes.items():
        if problem == kind and applies:
            return SPECIFIC_CAUSES[cause]
    return STATES.get(kind) or CONDITIONS.get(kind, OTHER_CONDITION)


def _agent_reason(condition_type: str) -> str:
    """Return the reason of an agent's problem, given the type of its condition.

    The reason appears in headings. A node must not put a sentence there or imitate another type of problem.
    """
    reason = condition_type.removeprefix(AGENT_PROBLEM_PREFIX)
    is_valid = REASON.fullmatch(reason) and reason not in STATES and reason not in CONDITIONS
    return reason if is_valid else "AgentProblem"


def _rank(problem: BoardProblem) -> int:
    return get_args(Health).index(problem.severity)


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
    groups: dict[tuple[str, str, str], list[core_v1.Pod]] = {}
    for pod in pods:
        groups.setdefault(workload_of(pod), []).append(pod)
    found = []
    for (namespace, kind, name), own in sorted(groups.items())[:MAX_WORKLOADS]:
        unready, reason, since = next(filter(None, map(_unready, own)), ("", "", ""))
        restarts = sum(each.restart_count for pod in own for each in pod.status.container_statuses)
        found.append(
            BoardWorkload(
                namespace=namespace,
                kind=kind,
                name=name,
                restarts=restarts,
                reason=reason,
                pod=unready,
                since=since,
            )
        )
    return tuple(found)


def _unready(pod: core_v1.Pod) -> tuple[str, str, str] | None:
    """Return an unready pod's name, the reason, and the time since which it has been unready.

    Return None for a ready pod.
    """
    since = not_ready_since(pod)
    if since is None:
        return None
    reasons = map(_reason, (*pod.status.init_container_statuses, *pod.status.container_statuses))
    reason = next(filter(None, reasons), "Unready" if pod.status.phase == "Running" else "ContainerCreating")
    return pod.metadata.name, NODE_NOT_READY if is_marked_not_ready(pod) else printable(reason), since


def _reason(container: core_v1.ContainerStatus) -> str:
    state = container.state
    last = container.last_state
    if container.ready or state is None:
        return ""
    reason = state.waiting.reason if state.waiting else ""
    if reason == "CrashLoopBackOff" or (state.terminated and container.restart_count):
        ended = state.terminated or (last.terminated if last else None)
        return "OOMKilled" if ended and ended.reason == "OOMKilled" else "CrashLoopBackOff"
    return reason

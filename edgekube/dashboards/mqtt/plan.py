"""Build the retained MQTT messages for nodes, workloads and the whole fleet.

Each function returns payloads by topic. An empty payload deletes the retained message. The functions in this
module do no I/O.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from edgekube.api.kinds.edgekube_v1 import Board, ServerProblem
from edgekube.dashboards.mqtt.home_assistant import board_device, fleet_device, workload_device
from edgekube.dashboards.mqtt.topics import FLEET, NODE, OFFLINE, ONLINE, DashboardTopics, TopicSubject
from edgekube.lib.json_types import JsonObject

Retained = dict[str, bytes]
MAX_STATE = 255
"""The maximum length of an entity's state in Home Assistant, in characters."""


def plan_board(board: Board, topics: DashboardTopics) -> Retained:
    """Return the retained MQTT messages that describe a node, as payloads by topic.

    The payload of the `state` topic is a flat JSON object. It includes metrics only while the node is online.
    """
    worst = board.problems[0] if board.problems else None
    state = {
        "status": board.status,
        "since": board.since,
        "online": board.is_online,
        "health": board.health,
        "problem": _has_problem(board),
        "problems": ",".join(each.type for each in board.problems),
        "summary": ", ".join(each.summary for each in board.problems)[:MAX_STATE] or "Working",
        "message": worst.message if worst else "",
        "remedy": (f"{worst.remedy} {worst.command}".strip()[:MAX_STATE] if worst else "") or "Nothing",
        "unschedulable": board.unschedulable,
        "pods": board.pods,
        "place": board.place,
        "model": board.model,
        "version": board.version,
        "kernel": board.kernel,
        "firmware": board.firmware,
    }
    measured = state | (msgspec.to_builtins(board.usage) or {})
    return _messages(
        TopicSubject(NODE, board.metadata.name),
        topics,
        device=board_device(board, measured, topics=topics),
        availability=ONLINE if board.is_online else OFFLINE,
        state=measured if board.is_online else state,
    )


def plan_workload(subject: TopicSubject, workload: Any, *, topics: DashboardTopics) -> Retained:
    """Return the retained MQTT messages that describe a workload, as payloads by topic.

    Args:
        subject: The kind and name of the workload, as they appear in topics.
        workload: The Deployment, StatefulSet or DaemonSet.
        topics: The MQTT topics of the cluster.
    """
    if subject.kind == "daemonset":
        desired = workload.status.desired_number_scheduled or 0
        ready = workload.status.number_ready or 0
    else:
        desired = workload.spec.replicas or 0
        ready = workload.status.ready_replicas or 0
    state = {"desired": desired, "ready": ready, "problem": ready < desired}
    return _messages(
        subject, topics, device=workload_device(subject, topics), availability=ONLINE, state=state
    )


def plan_fleet(
    boards: Sequence[Board], servers: Sequence[ServerProblem], *, topics: DashboardTopics
) -> Retained:
    """Return the retained MQTT messages that summarize the health of all servers and nodes."""
    troubled = sorted(
        filter(_has_problem, boards), key=lambda board: (board.health != "Critical", board.metadata.name)
    )
    worst = {each.server: each for each in reversed(servers)}
    summaries = [
        *(f"server {each.server} {each.summary}" for each in servers if worst[each.server] is each),
        *(f"{board.metadata.name} {board.problems[0].singular}" for board in troubled),
    ]
    more = f" and {len(summaries) - 2} more need attention" if len(summaries) > 2 else ""
    state = {
        "boards": len(boards),
        "ready": sum(board.status == "Ready" for board in boards),
        "problem": bool(summaries),
        "summary": (", ".join(summaries[:2]) + more)[:MAX_STATE] or "All boards are healthy",
        "serverProblems": ",".join(dict.fromkeys(each.type for each in servers))[:MAX_STATE],
        # The server's own command is not used, because truncating a command could change its effect.
        "remedy": "Run this command to see how to fix the problems: edgekube status"
        if summaries
        else "Nothing",
    }
    return _messages(FLEET, topics, device=fleet_device(topics), availability=ONLINE, state=state)


def plan_removal(subject: TopicSubject, topics: DashboardTopics) -> Retained:
    """Return the empty MQTT messages that delete a node's or workload's retained topics.

    The availability topic is deleted last. If the removal is interrupted, that topic remains and shows that
    the removal must be repeated.
    """
    return dict(reversed(_messages(subject, topics, device=None, availability=b"", state=None).items()))


def _has_problem(board: Board) -> bool:
    return any(each.remedy for each in board.problems)


def _messages(
    subject: TopicSubject,
    topics: DashboardTopics,
    *,
    device: JsonObject | None,
    availability: bytes,
    state: JsonObject | None,
) -> Retained:
    trees = {topics.of(subject, "state"): state} | (
        {topics.discovery(subject): device} if topics.discovery_prefix else {}
    )
    encoded = {topic: msgspec.json.encode(tree) if tree else b"" for topic, tree in trees.items()}
    return {topics.of(subject, "availability"): availability, **encoded}

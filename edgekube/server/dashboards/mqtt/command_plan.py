"""Decide whether an MQTT command may run, what it changes, and whether it has finished.

MQTT cannot show that a message is new. A bridge sends its retained messages again whenever it reconnects,
possibly without the retain flag, and it repeats unacknowledged messages. Each payload therefore ends with the
time at which it was sent. The patch records that time on the object, and only a later command is run. The
record survives a restart and a change of the leader, and it covers a command that arrives from two brokers.

The functions in this module do no I/O.
"""

import re
from typing import Any, NamedTuple

import msgspec

from edgekube.api.edge import host_changes
from edgekube.api.edge.board_annotations import (
    MQTT_COMMAND_ANNOTATIONS,
    MQTT_PENDING_ANNOTATION,
    REBOOT_FAILURE_ANNOTATION,
    REBOOT_TIME_ANNOTATION,
    reboot_request,
)
from edgekube.api.helpers.rollouts import remaining_work, restart_spec, rollout_obstacle
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import AnyResource, Object
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import Problem
from edgekube.protocol.base import Message
from edgekube.server.dashboards.mqtt.messages import CommandStatus, Fault, Refusal
from edgekube.server.dashboards.mqtt.topics import NODE, WORKLOADS, DashboardTopics, split_topic
from edgekube.server.health.pod_failures import MAX_MESSAGE, printable

MAX_PAYLOAD_BYTES = 256
MAX_AGE_SECONDS = 300
"""The largest accepted difference between the time in a command and the server's clock."""
BOOLEAN_VALUES = {"true": True, "on": True, "false": False, "off": False}
_TIME = re.compile(r"[0-9]{1,12}(\.[0-9]+)?")


class Outcome(NamedTuple):
    """The outcome of a command. The fields are those of `CommandResult`."""

    status: CommandStatus
    reason: str
    message: str


class PendingCommand(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A reboot or a restart that needs a final result. It is stored as JSON in MQTT_PENDING_ANNOTATION.

    Attributes:
        broker: The name of the broker that delivered the command.
        request: The payload of the command.
        started_at: The Unix time at which the command ran.
        boot_id: For a reboot, the node's boot ID from before the command.
    """

    broker: str
    request: str
    started_at: float
    boot_id: str = ""


def pending_command(target: Object) -> PendingCommand | None:
    """Return the pending command of a Node or workload. Return None if it has none, or an invalid one."""
    try:
        return msgspec.json.decode(target.metadata.annotations[MQTT_PENDING_ANNOTATION], type=PendingCommand)
    except (KeyError, msgspec.DecodeError, RecursionError):
        return None


class Refused(EdgekubeError):
    """An MQTT command is not run. The message is a sentence for its sender."""

    def __init__(self, reason: Refusal, message: str) -> None:
        super().__init__(message)
        self.outcome = Outcome("refused", reason, message)


def check_command(message: Message, topics: DashboardTopics) -> AnyResource:
    """Return the API resource that a command changes. Raise Refused if the message alone rules it out."""
    subject, command = split_topic(message.topic)
    is_for_workload = command == "restart" and subject.kind in WORKLOADS
    if not is_for_workload and not (command in {"cordon", "reboot"} and subject.kind == NODE):
        raise Refused(
            Refusal.UNKNOWN_COMMAND,
            "The commands are cordon and reboot for a node, and restart for a workload.",
        )
    if subject.key == (host_changes.NAMESPACE, host_changes.NAME):
        # A restart would start the last change again, even if it was rolled back.
        raise Refused(Refusal.NOT_ALLOWED, "Only an administrator can change the machines.")
    if not topics.allows(subject, command):
        raise Refused(Refusal.NOT_ALLOWED, f"The command is not allowed. Allow it with --allow {command}.")
    if not subject.key.name or (is_for_workload and not subject.key.namespace):
        raise Refused(Refusal.NOT_FOUND, "The topic must name a node, or a workload as NAMESPACE.NAME.")
    if message.retain:
        raise Refused(Refusal.RETAINED, "A retained command is not run. Send it without the retain flag.")
    if len(message.payload) > MAX_PAYLOAD_BYTES:
        raise Refused(Refusal.INVALID_PAYLOAD, f"The payload is longer than {MAX_PAYLOAD_BYTES} bytes.")
    return WORKLOADS[subject.kind] if is_for_workload else NODES


def plan_command(
    message: Message, target: Object, *, board: Board | None, broker: str, now: float
) -> dict[str, Any]:
    """Translate a dashboard's MQTT command into a merge patch.

    Args:
        message: The MQTT message. Its topic names the command, and the node or workload that it applies to.
        target: The current Node or workload. The patch applies only to this version of it.
        board: The health summary of the node that the topic names, or None if there is none.
        broker: The name of the broker that delivered the message.
        now: The current time in Unix seconds.

    Raises:
        Refused: The payload is invalid, the command is not new, or the target cannot run it now.
    """
    subject, command = split_topic(message.topic)
    value, _, sent_at = message.payload.decode(errors="replace").strip().lower().rpartition(" ")
    annotation = MQTT_COMMAND_ANNOTATIONS[command]
    _check_time(sent_at, target.metadata.annotations.get(annotation, ""), now=now)
    annotations = {annotation: sent_at}
    spec: dict[str, Any] = {}
    if command == "restart":
        if obstacle := rollout_obstacle(target):
            raise Refused(Refusal.NO_ROLLOUT, obstacle)
        spec |= restart_spec(now)
    elif command == "reboot":
        if board is None or not board.is_online or not board.boot_id:
            raise Refused(Refusal.NODE_OFFLINE, f"Node {subject.name} is not connected.")
        annotations |= reboot_request(board.boot_id, now=now)
    elif value in BOOLEAN_VALUES:
        spec["unschedulable"] = BOOLEAN_VALUES[value]
    else:
        raise Refused(Refusal.INVALID_PAYLOAD, "The payload of cordon must start with true or false.")
    if command != "cordon":
        pending = PendingCommand(
            broker=broker,
            request=message.payload.decode(errors="replace"),
            started_at=now,
            boot_id=board.boot_id if board and command == "reboot" else "",
        )
        annotations[MQTT_PENDING_ANNOTATION] = msgspec.json.encode(pending).decode()
    metadata = {"resourceVersion": target.metadata.resource_version, "annotations": annotations}
    return {"metadata": metadata, "spec": spec}


def reboot_failure(node: core_v1.Node | None, *, started_at: float) -> str:
    """Return the agent's error for the reboot that was requested at the Unix time `started_at`, or "".

    The failure of a later request counts too, because the agent may have seen only that one.
    """
    annotations = node.metadata.annotations if node else {}
    requested_at, _, message = annotations.get(REBOOT_FAILURE_ANNOTATION, "").partition(" ")
    if requested_at != annotations.get(REBOOT_TIME_ANNOTATION) or not _TIME.fullmatch(requested_at):
        return ""
    return printable(message, MAX_MESSAGE) if float(requested_at) >= round(started_at, 3) else ""


def plan_reboot_outcome(
    board: Board | None, *, boot_id: str, failure: str, is_overdue: bool
) -> Outcome | None:
    """Return the outcome of a reboot, or None if it is still in progress.

    Args:
        board: The node's health summary, or None if the node no longer exists.
        boot_id: The node's boot ID from before the reboot.
        failure: The error that the agent has reported for the reboot, or "".
        is_overdue: Whether the time for the reboot has run out.
    """
    if board is None:
        return Outcome("failed", Fault.DELETED, "The node was deleted.")
    if board.is_online and board.boot_id != boot_id:
        return Outcome("succeeded", "", "The node has rebooted.")
    if failure:
        return Outcome("failed", Fault.REBOOT_FAILED, failure)
    if is_overdue:
        message = "The node has not rebooted." if board.is_online else "The node has not come back online."
        return Outcome("failed", Fault.TIMEOUT, message)
    return None


def plan_restart_outcome(
    workload: Any, *, generation: int, problem: Problem | None, started_at: float, is_overdue: bool
) -> Outcome | None:
    """Return the outcome of a restart, or None if it is still in progress.

    Args:
        workload: The Deployment, StatefulSet or DaemonSet, or None if it no longer exists.
        generation: The generation that the restart gave the workload.
        problem: The workload's current problem, or None.
        started_at: The Unix time of the restart. An older problem may be the one that the restart fixes.
        is_overdue: Whether the time for the restart has run out.
    """
    if workload is None:
        return Outcome("failed", Fault.DELETED, "The workload was deleted.")
    if (workload.status.observed_generation or 0) >= generation and not remaining_work(workload):
        return Outcome("succeeded", "", "All pods were replaced and are ready.")
    if problem is not None and (is_overdue or parse_time(problem.since) >= int(started_at)):
        return Outcome("failed", problem.reason, f"The workload {problem.summary}. {problem.message}")
    return Outcome("failed", Fault.TIMEOUT, "Not all pods were replaced.") if is_overdue else None


def _check_time(sent_at: str, last_run: str, *, now: float) -> None:
    """Raise Refused unless a command is recent, and was sent after the last one that ran."""
    if not _TIME.fullmatch(sent_at):
        raise Refused(
            Refusal.INVALID_PAYLOAD,
            f'The payload must end with the current Unix time in seconds, as in "true {now:.0f}", so that '
            "the command cannot run twice.",
        )
    if abs(float(sent_at) - now) > MAX_AGE_SECONDS:
        raise Refused(
            Refusal.WRONG_TIME,
            f"The time in the payload differs from the server's clock ({now:.0f}) by more than "
            f"{MAX_AGE_SECONDS} seconds. Send a new command, or correct the sender's clock.",
        )
    # A recorded time far in the future comes from a wrong clock, and must not block all commands.
    if _TIME.fullmatch(last_run) and float(sent_at) <= float(last_run) <= now + MAX_AGE_SECONDS:
        raise Refused(
            Refusal.ALREADY_RUN, "This command or a later one has already run. Send it with the current time."
        )

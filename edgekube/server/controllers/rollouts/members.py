"""Finds the nodes that take part in a staged rollout, and those that have failed or are offline.

The functions in this module do no I/O.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.pod_readiness import is_marked_not_ready
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    NodeProgress,
    StagedRolloutStatus,
)
from edgekube.api.types import core_v1
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.rollouts.observed import ObservedRollout, is_in_progress
from edgekube.server.controllers.rollouts.steps import (
    node_message,
)
from edgekube.server.controllers.rollouts.workload import (
    Replica,
    Workload,
    update_id,
    without_successors,
)

MAX_INTERRUPTIONS = 3
"""The number of restarts or losses of readiness after which an updated pod counts as failed."""
_NODE_EVENTS = frozenset({"", "Terminated", "NodeShutdown", "Preempting"})
"""The reasons of terminated pods that do not indicate a fault of their revision."""


class Obstacle(NamedTuple):
    """The reason why a node has failed or cannot be updated."""

    reason: str
    message: str


_LOST = Obstacle("OfflineAfterSwitch", "The node went offline after it began to switch to the new revision.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node that takes part in the rollout."""

    node: core_v1.Node
    replicas: Sequence[Replica]
    before: NodeProgress | None
    """The node's entry in the stored status."""
    pin: str
    failure: Obstacle | None
    outage: Obstacle | None
    """The reason why the node cannot be updated now."""
    has_started: bool
    """Whether the node runs the new revision, is switching to it, or has failed to."""


def members_of(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    status: StagedRolloutStatus,
    owed: Mapping[str, str],
) -> dict[str, Member]:
    """Return the nodes that take part in the rollout, sorted by name."""
    workload = observed.workload
    pins = observed.rollout.spec.pins
    by_node = defaultdict(list)
    for replica in replicas:
        by_node[replica.node].append(replica)
    before = {node.name: node for node in status.nodes}
    failures = _failures(observed, replicas, status=status)
    owed_nodes = set(owed.values())
    hosts = by_node.keys() | owed_nodes if workload.daemon_nodes is None else workload.daemon_nodes.keys()
    rollout_id = update_id(status.revision, status.attempt)
    lost = _lost_nodes(observed, status)
    members = {}
    for name in sorted(observed.nodes.keys() & {*hosts, *failures, *lost}):
        has_new_revision = any(
            replica.revision == status.revision or (replica.trial and replica.trial.id == rollout_id)
            for replica in by_node[name]
        )
        members[name] = Member(
            node=observed.nodes[name],
            replicas=by_node[name],
            before=before.get(name),
            pin=pins.get(name, ""),
            failure=None if name in pins else failures.get(name),
            outage=_LOST if name in lost else _outage(workload, observed.nodes[name], replicas=by_node[name]),
            has_started=has_new_revision
            or name in failures
            or name in lost
            or (name in owed_nodes and name in before),
        )
    return members


def _lost_nodes(observed: ObservedRollout, status: StagedRolloutStatus) -> set[str]:
    """Return the offline nodes that may run the new revision, even if their pods have been evicted since.

    They keep their places in their waves, because the revision may be what has disconnected them.
    """
    if not is_in_progress(status):
        return set()
    started = {
        node.name
        for node in status.nodes
        if (node.state == "Switching" and node.reason != "Canceling")
        or node.revision == status.revision
        or node.reason == _LOST.reason
    }
    return {name for name in started & observed.nodes.keys() if not is_node_ready(observed.nodes[name])}


def _failures(
    observed: ObservedRollout, replicas: Sequence[Replica], *, status: StagedRolloutStatus
) -> dict[str, Obstacle]:
    """Return the nodes on which the new revision has failed. A failure stays until the next attempt."""
    found = {}
    for replica in replicas:
        if failure := _failure(observed, replica, status=status):
            found[replica.node] = failure
    for pod in without_successors(observed.workload.pods) if is_in_progress(status) else ():
        health = observed.health.get(pod.metadata.uid)
        has_terminated = pod.status.phase in TERMINAL_PHASES and pod.status.reason not in _NODE_EVENTS
        if health is not None and health.revision == status.revision and has_terminated:
            message = node_message(f"Pod {pod.metadata.name} has failed: {pod.status.message}")
            found[pod.spec.node_name] = Obstacle("PodFailed", message)
    recorded = (node for node in status.nodes if node.state == "Failed")
    return found | {node.name: Obstacle(node.reason, node.message) for node in recorded}


def _failure(observed: ObservedRollout, replica: Replica, *, status: StagedRolloutStatus) -> Obstacle | None:
    pod = replica.pod
    rollout_id = update_id(status.revision, status.attempt)
    trial = replica.trial
    if trial is not None and (trial.id, trial.state) == (rollout_id, pod_rollouts.ROLLED_BACK):
        return Obstacle(trial.state, node_message(trial.message, rollout_id))
    update = pod_rollouts.update_of(pod)
    condition = pod_rollouts.update_condition(pod)
    if update and update.id == rollout_id and condition and condition.reason == pod_rollouts.DOWNLOAD_FAILED:
        return Obstacle(condition.reason, node_message(condition.message, rollout_id))
    if replica.revision != status.revision or trial is not None or not is_in_progress(status):
        return None
    name = pod.metadata.name
    if observed.is_overdue(pod):
        seconds = observed.rules.ready_timeout_seconds
        return Obstacle("NotReady", f"Pod {name} was not ready for {seconds} seconds.")
    if observed.health[pod.metadata.uid].interruptions >= MAX_INTERRUPTIONS:
        return Obstacle("Unstable", f"Pod {name} restarted or lost its readiness {MAX_INTERRUPTIONS} times.")
    return None


def _outage(workload: Workload, node: core_v1.Node, *, replicas: Sequence[Replica]) -> Obstacle | None:
    if not is_node_ready(node) or any(is_marked_not_ready(replica.pod) for replica in replicas):
        return Obstacle("NodeOffline", "The node is offline or not ready. It catches up when it returns.")
    if workload.daemon_nodes is not None and not workload.daemon_nodes.get(node.metadata.name, True):
        return Obstacle("NodeTainted", "The node has a NoSchedule taint that the pod does not tolerate.")
    return None

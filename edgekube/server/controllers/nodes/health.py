"""Tracks node heartbeats and computes node conditions and taints (pkg/controller/nodelifecycle).

The functions in this module do no I/O.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.api.edge.node_conditions import KUBELET_STOPPED, STOPPED_POSTING
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, NOT_READY, UNREACHABLE, UNSCHEDULABLE
from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time

REPORTED_CONDITIONS = ("Ready", "MemoryPressure", "DiskPressure", "PIDPressure")
"""The conditions that become Unknown when a node stops posting its status."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The last `renewTime` of a node's Lease, and the time at which this server first saw it.

    `observed_at` is in seconds on the server's monotonic clock.
    """

    renewed: str
    observed_at: float


def update_heartbeats(
    nodes: Iterable[core_v1.Node], renewals: Mapping[str, str], known: Mapping[str, Heartbeat], now: float
) -> dict[str, Heartbeat]:
    """Return the latest heartbeat of each node. A new node counts as having just renewed its Lease.

    Args:
        nodes: All nodes.
        renewals: The `renewTime` of each node's Lease, by node name.
        known: The heartbeats from the previous check, by node name.
        now: The time on the monotonic clock, in seconds.
    """
    heartbeats = {}
    for node in nodes:
        name = node.metadata.name
        renewed = renewals.get(name, "")
        previous = known.get(name)
        is_unchanged = previous is not None and previous.renewed == renewed
        heartbeats[name] = previous if previous is not None and is_unchanged else Heartbeat(renewed, now)
    return heartbeats


@dataclass(frozen=True, slots=True)
class Plan:
    """The conditions and taints to write to a node. None means that the field is unchanged."""

    conditions: tuple[core_v1.NodeCondition, ...] | None
    taints: tuple[core_v1.Taint, ...] | None


def plan(node: core_v1.Node, now: float, *, lost: bool, evict: bool) -> Plan:
    """Compute a node's conditions and taints from its health.

    Args:
        node: The Node.
        now: The current time in Unix seconds.
        lost: Whether the node's Lease has expired.
        evict: Whether NoExecute taints are allowed. Pass False if no node is ready, because the server itself
            may then be disconnected.
    """
    conditions = _unknown_conditions(node, now) if lost else node.status.conditions
    taints = _taints(node, _ready_status(conditions), now, lost=lost, evict=evict)
    return Plan(
        conditions if conditions != node.status.conditions else None,
        taints if taints != node.spec.taints else None,
    )


def is_node_ready(node: core_v1.Node) -> bool:
    """Return whether a node's Ready condition is True."""
    return _ready_status(node.status.conditions) == "True"


def is_node_unreachable(node: core_v1.Node) -> bool:
    """Return whether a node's Ready condition is Unknown, which means that the node is offline."""
    return _ready_status(node.status.conditions) == "Unknown"


def _ready_status(conditions: Iterable[core_v1.NodeCondition]) -> str:
    return next((c.status for c in conditions if c.type == "Ready"), "")


def _unknown_conditions(node: core_v1.Node, now: float) -> tuple[core_v1.NodeCondition, ...]:
    known = {condition.type: condition for condition in node.status.conditions}
    for kind in REPORTED_CONDITIONS:
        previous = known.get(kind)
        if previous is None:
            known[kind] = core_v1.NodeCondition(
                type=kind,
                status="Unknown",
                reason="NodeStatusNeverUpdated",
                message="Kubelet never posted node status.",
                last_transition_time=format_time(now),
                last_heartbeat_time=node.metadata.creation_timestamp,
            )
        elif previous.reason == KUBELET_STOPPED:
            # The agent reported its own shutdown, so keep that reason and its timestamp.
            known[kind] = msgspec.structs.replace(previous, status="Unknown")
        elif previous.status != "Unknown":
            known[kind] = msgspec.structs.replace(
                previous,
                status="Unknown",
                reason="NodeStatusUnknown",
                message=STOPPED_POSTING,
                last_transition_time=format_time(now),
            )
    return tuple(known.values())


_READY_TAINTS: Mapping[str, str] = {"Unknown": UNREACHABLE, "False": NOT_READY, "": NOT_READY}


CONDITION_TAINTS: Mapping[str, str] = {
    "MemoryPressure": "node.kubernetes.io/memory-pressure",
    "DiskPressure": "node.kubernetes.io/disk-pressure",
    "PIDPressure": "node.kubernetes.io/pid-pressure",
    "NetworkUnavailable": "node.kubernetes.io/network-unavailable",
    "ReadonlyFilesystem": "edgekube.io/readonly-filesystem",
}
"""Maps a node condition to the taint that the node has while the condition is true."""


def _condition_taints(node: core_v1.Node, *, lost: bool) -> set[str]:
    # The conditions of an unreachable node are unknown.
    true_conditions = {c.type for c in node.status.conditions if c.status == "True"} if not lost else set()
    keys = {key for condition, key in CONDITION_TAINTS.items() if condition in true_conditions}
    return keys | {UNSCHEDULABLE} if node.spec.unschedulable else keys


def _taints(
    node: core_v1.Node, ready_status: str, now: float, *, lost: bool, evict: bool
) -> tuple[core_v1.Taint, ...]:
    key = _READY_TAINTS.get(ready_status)
    current = {(taint.key, taint.effect) for taint in node.spec.taints}
    desired = {(key, NO_SCHEDULE)} if key else set()
    # A lost connection only prevents scheduling. Pods are not evicted until the Lease has expired.
    if key and evict and (lost or key == NOT_READY or (key, NO_EXECUTE) in current):
        desired.add((key, NO_EXECUTE))
    desired |= {(name, NO_SCHEDULE) for name in _condition_taints(node, lost=lost)}
    managed = {(name, effect) for name in (NOT_READY, UNREACHABLE) for effect in (NO_SCHEDULE, NO_EXECUTE)}
    managed |= {(name, NO_SCHEDULE) for name in (*CONDITION_TAINTS.values(), UNSCHEDULABLE)}
    retained = [
        t for t in node.spec.taints if (t.key, t.effect) not in managed or (t.key, t.effect) in desired
    ]
    added = sorted((effect, name) for name, effect in desired - current)
    return (
        *retained,
        *(core_v1.Taint(key=name, effect=effect, time_added=format_time(now)) for effect, name in added),
    )

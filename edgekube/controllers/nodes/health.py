"""Node health: heartbeats, and the conditions and taints of nodes (pkg/controller/nodelifecycle). Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.api.edge.node_conditions import KUBELET_STOPPED
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, NOT_READY, UNREACHABLE, UNSCHEDULABLE
from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time

REPORTED_CONDITIONS = ("Ready", "MemoryPressure", "DiskPressure", "PIDPressure")
"""Conditions that become Unknown when a node stops posting status."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Last renewTime of a node's Lease, and when it was observed (monotonic seconds of this server)."""

    renewed: str
    observed_at: float


def update_heartbeats(
    nodes: Iterable[core_v1.Node], renewals: Mapping[str, str], known: Mapping[str, Heartbeat], now: float
) -> dict[str, Heartbeat]:
    """Return the heartbeats of `nodes`; a new node counts as just renewed."""
    found = {}
    for node in nodes:
        name = node.metadata.name
        renewed = renewals.get(name, "")
        before = known.get(name)
        same = before is not None and before.renewed == renewed
        found[name] = before if before is not None and same else Heartbeat(renewed, now)
    return found


@dataclass(frozen=True, slots=True)
class Plan:
    """Conditions and taints to write for a node; None: unchanged."""

    conditions: tuple[core_v1.NodeCondition, ...] | None
    taints: tuple[core_v1.Taint, ...] | None


def plan(node: core_v1.Node, now: float, *, lost: bool, evict: bool) -> Plan:
    """Plan for one node; with `evict` False (no node is ready, so the server may be cut off) no pods are evicted."""
    conditions = _unknown_conditions(node, now) if lost else node.status.conditions
    taints = _taints(node, _ready(conditions), now, lost=lost, evict=evict)
    return Plan(
        conditions if conditions != node.status.conditions else None,
        taints if taints != node.spec.taints else None,
    )


def is_node_ready(node: core_v1.Node) -> bool:
    """Tell whether the node's Ready condition is True."""
    return _ready(node.status.conditions) == "True"


def is_node_silent(node: core_v1.Node) -> bool:
    """Tell whether the node's Ready condition is Unknown."""
    return _ready(node.status.conditions) == "Unknown"


def _ready(conditions: Iterable[core_v1.NodeCondition]) -> str:
    return next((c.status for c in conditions if c.type == "Ready"), "")


def _unknown_conditions(node: core_v1.Node, now: float) -> tuple[core_v1.NodeCondition, ...]:
    known = {condition.type: condition for condition in node.status.conditions}
    for kind in REPORTED_CONDITIONS:
        before = known.get(kind)
        if before is None:
            known[kind] = core_v1.NodeCondition(
                type=kind,
                status="Unknown",
                reason="NodeStatusNeverUpdated",
                message="Kubelet never posted node status.",
                last_transition_time=format_time(now),
                last_heartbeat_time=node.metadata.creation_timestamp,
            )
        elif before.reason == KUBELET_STOPPED:
            # It said goodbye: why and since when stay known.
            known[kind] = msgspec.structs.replace(before, status="Unknown")
        elif before.status != "Unknown":
            known[kind] = msgspec.structs.replace(
                before,
                status="Unknown",
                reason="NodeStatusUnknown",
                message="Kubelet stopped posting node status.",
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
"""Taint of a node while a condition is true."""


def _condition_taints(node: core_v1.Node, *, lost: bool) -> set[str]:
    # The conditions of an unreachable node are unknown.
    true = {c.type for c in node.status.conditions if c.status == "True"} if not lost else set()
    found = {key for condition, key in CONDITION_TAINTS.items() if condition in true}
    return found | {UNSCHEDULABLE} if node.spec.unschedulable else found


def _taints(
    node: core_v1.Node, ready_status: str, now: float, *, lost: bool, evict: bool
) -> tuple[core_v1.Taint, ...]:
    key = _READY_TAINTS.get(ready_status)
    have = {(taint.key, taint.effect) for taint in node.spec.taints}
    wanted = {(key, NO_SCHEDULE)} if key else set()
    # A connection lost just now only keeps new pods away; pods are evicted once the Lease has expired.
    if key and evict and (lost or key == NOT_READY or (key, NO_EXECUTE) in have):
        wanted.add((key, NO_EXECUTE))
    wanted |= {(name, NO_SCHEDULE) for name in _condition_taints(node, lost=lost)}
    ours = {(name, effect) for name in (NOT_READY, UNREACHABLE) for effect in (NO_SCHEDULE, NO_EXECUTE)}
    ours |= {(name, NO_SCHEDULE) for name in (*CONDITION_TAINTS.values(), UNSCHEDULABLE)}
    kept = [t for t in node.spec.taints if (t.key, t.effect) not in ours or (t.key, t.effect) in wanted]
    added = sorted((effect, name) for name, effect in wanted - have)
    return (
        *kept,
        *(core_v1.Taint(key=name, effect=effect, time_added=format_time(now)) for effect, name in added),
    )

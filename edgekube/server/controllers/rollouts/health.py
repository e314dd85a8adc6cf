"""Measures how long each pod of a rollout has been ready or not ready.

The timestamps in a pod's conditions come from its node, whose clock may be wrong. The server therefore uses
its own monotonic clock. The measurements are only in memory, and start again when the server restarts.

The functions in this module do no I/O.
"""

from collections.abc import Mapping
from typing import NamedTuple

from edgekube.api.edge.pod_readiness import is_marked_not_ready
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pods import is_active, ready_since
from edgekube.server.controllers.rollouts.workload import Workload, intended_node


class PodHealth(NamedTuple):
    """The state of a pod, and the monotonic time at which the server first observed that state."""

    revision: str
    is_online: bool
    is_ready: bool
    since: float
    restarts: int = 0
    interruptions: int = 0
    """The number of restarts and losses of readiness since the pod last stayed ready for a whole soak."""


def observe_health(
    known: Mapping[str, PodHealth],
    workload: Workload,
    *,
    nodes: Mapping[str, core_v1.Node],
    soak_seconds: int,
    now: float,
) -> dict[str, PodHealth]:
    """Return the health of a workload's pods, by UID.

    Args:
        known: The previous result. A terminated pod is included only if it is in there, so that pods that
            terminated long ago do not count as failures.
        workload: The workload.
        nodes: All nodes, by name.
        soak_seconds: How long a pod must stay ready until its earlier interruptions are forgotten.
        now: The monotonic time.
    """
    found = {}
    for pod in workload.pods:
        before = known.get(pod.metadata.uid)
        if is_active(pod) or (before is not None and pod.status.phase in TERMINAL_PHASES):
            node = nodes.get(intended_node(pod))
            statuses = (*pod.status.init_container_statuses, *pod.status.container_statuses)
            current = PodHealth(
                revision=workload.revision_of(pod),
                is_online=node is not None and is_node_ready(node) and not is_marked_not_ready(pod),
                is_ready=ready_since(pod) is not None,
                since=now,
                restarts=sum(status.restart_count for status in statuses),
            )
            found[pod.metadata.uid] = _continued(before, current, soak_seconds=soak_seconds)
    return found


def _continued(before: PodHealth | None, current: PodHealth, *, soak_seconds: int) -> PodHealth:
    if before is None or (before.revision, before.is_online) != (current.revision, current.is_online):
        return current
    if before.is_ready and (not current.is_ready or current.restarts > before.restarts):
        has_soaked = current.since - before.since >= soak_seconds
        return current._replace(interruptions=1 if has_soaked else before.interruptions + 1)
    since = before.since if before.is_ready == current.is_ready else current.since
    return current._replace(since=since, interruptions=before.interruptions)

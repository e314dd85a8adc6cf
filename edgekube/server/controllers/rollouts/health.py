"""Measures how long each pod of a rollout has been ready or not ready.

The timestamps in a pod's conditions come from its node, whose clock may be wrong. The server therefore uses
its own monotonic clock. The measurements are only in memory, and start again when the server restarts.

The functions in this module do no I/O.
"""

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from edgekube.api.edge.pod_readiness import WAITING_FOR_DATA, is_marked_not_ready, is_suspended
from edgekube.api.edge.pod_rollouts import COMMITTED
from edgekube.api.edge.staged_rollouts import writes_to_claim, writes_to_host
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pods import is_active, ready_since
from edgekube.server.controllers.rollouts.workload import (
    Workload,
    container_causes,
    intended_node,
    trial_states,
    waiting_reasons,
)

NORMAL_UPTIME_SECONDS = 3600.0
"""A soak continues after a boot only if it has lasted this long. Otherwise, the pod may have caused it."""
EXCUSE_SECONDS = 120.0
"""The time after a node's boot, or after a canceled trial, in which a pod is expected to restart."""
RESTORE_SECONDS = 45.0
"""The time after the server's start in which a node may restart a pod because a snapshot was restored."""
_DELAYED_PULLS = frozenset(
    {"RegistryUnreachable", "RegistryRateLimited", "ImagePullDeferred", "ImageDiskFull", "ImageMemoryLow"}
)


class PodHealth(NamedTuple):
    """The state of a pod, and the monotonic time at which the server first observed that state."""

    revision: str
    is_online: bool
    is_ready: bool
    since: float
    restarts: int = 0
    interruptions: int = 0
    """The number of restarts and losses of readiness since the pod last stayed ready for a whole soak."""
    earlier_ready_seconds: float = 0.0
    """The time for which the pod had been ready before the last outage of its node."""
    early_boots: int = 0
    """The number of boots that have made the soak begin again."""
    is_suspended: bool = False
    suspensions: int = 0
    """The number of times that the node has stopped the pod in this boot, as for an expired lease."""
    boot_id: str = ""
    excused_until: float = 0.0
    trial: str = ""
    """The state of the trial in which the node switches to or from this pod, and judges it by itself."""
    may_leave_trial: bool = False
    """Whether the node may still restart the pod because a trial was canceled."""
    is_crash_looping: bool = False
    crash_looped_at: float = -math.inf
    """The last time at which the pod was in a crash loop that no boot explains."""
    has_lost_readiness: bool = False
    """Whether the pod is not ready although it was ready before, and no boot explains that."""
    crashed_at: float | None = None
    """When a container first restarted after the pod had been ready, if no boot explains that."""


def observe_health(
    known: Mapping[str, PodHealth],
    workload: Workload,
    *,
    nodes: Mapping[str, core_v1.Node],
    soak_seconds: int,
    now: float,
    settled_boots: Collection[tuple[str, str]] = (),
) -> dict[str, PodHealth]:
    """Return the health of a workload's pods, by UID.

    Args:
        known: The previous result. A terminated pod is included only if it is in there, so that pods that
            terminated long ago do not count as failures.
        workload: The workload.
        nodes: All nodes, by name.
        soak_seconds: How long a pod must stay ready until its earlier interruptions are forgotten.
        now: The monotonic time.
        settled_boots: The node name and the ID of each boot that is too long ago to explain a restart.
    """
    found = {}
    trials = trial_states(workload)
    for pod in workload.pods:
        uid = pod.metadata.uid
        before = known.get(uid)
        if not (is_active(pod) or (before is not None and pod.status.phase in TERMINAL_PHASES)):
            continue
        node = nodes.get(intended_node(pod))
        statuses = (*pod.status.init_container_statuses, *pod.status.container_statuses)
        info = node.status.node_info if node and pod.spec.node_name else None
        boot_id = info.boot_id if info else ""
        if before is not None:
            excused_until = before.excused_until if before.boot_id in {"", boot_id} else now + EXCUSE_SECONDS
        elif statuses:
            # The pod was there before the server started, perhaps after a power cut or a restore.
            is_same_boot = (pod.spec.node_name, boot_id) in settled_boots
            excused_until = now + (RESTORE_SECONDS if is_same_boot else EXCUSE_SECONDS)
        else:
            excused_until = now
        current = PodHealth(
            revision=workload.revision_of(pod),
            is_online=node is not None and _can_run(pod, node),
            is_ready=ready_since(pod) is not None,
            since=now,
            restarts=sum(status.restart_count for status in statuses),
            is_suspended=is_suspended(pod),
            boot_id=boot_id,
            excused_until=excused_until,
            trial=trials.get(uid, ""),
            is_crash_looping="CrashLoopBackOff" in waiting_reasons(pod),
        )
        found[uid] = _continued(before, current, soak_seconds=soak_seconds) if before else current
    return found


def _can_run(pod: core_v1.Pod, node: core_v1.Node) -> bool:
    """Return whether a pod's state is evidence about its revision, and not about its node."""
    is_closed = node.spec.unschedulable or has_condition(node.status.conditions, "DiskPressure")
    is_drained = is_closed and not pod.spec.node_name
    is_hindered = is_drained or is_marked_not_ready(pod) or is_suspended(pod) or _must_await_image(pod)
    return is_node_ready(node) and not is_hindered and WAITING_FOR_DATA not in container_causes(pod)


def _must_await_image(pod: core_v1.Pod) -> bool:
    """Return whether a pull may still succeed, and giving up would start an older version on newer data."""
    return is_pull_delayed(pod) and (writes_to_claim(pod.spec) or writes_to_host(pod.spec))


def is_pull_delayed(pod: core_v1.Pod) -> bool:
    """Return whether a pod lacks an image for a reason that is no fault of its revision."""
    return not _DELAYED_PULLS.isdisjoint(container_causes(pod))


def _continued(before: PodHealth, current: PodHealth, *, soak_seconds: int) -> PodHealth:
    """Add what an earlier observation of a pod shows to the current one."""
    now = current.since
    current = _with_canceled_trial(before, current)
    is_same_run = (before.revision, before.boot_id) == (current.revision, current.boot_id)
    if is_same_run and not (before.trial or current.trial):
        was_stopped = current.is_suspended and not before.is_suspended
        current = current._replace(suspensions=before.suspensions + was_stopped)
    if (before.is_online, before.boot_id) != (current.is_online, current.boot_id):
        return _after_outage(before, current)
    if not current.is_online:
        # The restarts during an outage are judged when the node is back.
        return _after_outage(before, current._replace(restarts=before.restarts))
    has_restarted = current.restarts > before.restarts
    is_interrupted = before.is_ready and (has_restarted or not current.is_ready)
    since = before.since if before.is_ready == current.is_ready and not is_interrupted else now
    if before.trial or current.trial:
        # A commit is a fresh report from the node, so an earlier boot explains nothing after it.
        excused_until = now if before.trial == COMMITTED else now + EXCUSE_SECONDS
        return current._replace(since=since if current.is_ready else now, excused_until=excused_until)
    if before.revision != current.revision:
        return current
    interruptions = before.interruptions
    if is_interrupted:
        interruptions = 1 if now - before.since >= soak_seconds else interruptions + 1
    has_worked = before.has_lost_readiness or (before.is_ready and now >= current.excused_until)
    is_first_crash = has_worked and has_restarted and before.crashed_at is None
    was_looping = before.is_crash_looping and now >= current.excused_until
    return current._replace(
        since=since,
        interruptions=interruptions,
        earlier_ready_seconds=0.0 if has_worked and is_interrupted else before.earlier_ready_seconds,
        early_boots=before.early_boots,
        crash_looped_at=now if was_looping else before.crash_looped_at,
        has_lost_readiness=has_worked and not current.is_ready,
        crashed_at=now if is_first_crash else before.crashed_at,
    )


def _with_canceled_trial(before: PodHealth, current: PodHealth) -> PodHealth:
    """Extend the excuse for a canceled trial during an outage, because the node acts only when it is back."""
    now = current.since
    is_pending = before.may_leave_trial and (not before.is_online or now < before.excused_until)
    if before.trial == COMMITTED or not (before.trial or is_pending):
        return current
    excused_until = current.excused_until if before.is_online else now + EXCUSE_SECONDS
    return current._replace(may_leave_trial=True, excused_until=excused_until)


def _after_outage(before: PodHealth, current: PodHealth) -> PodHealth:
    """Keep the progress of a soak when the pod's node goes offline, returns or boots."""
    if before.revision != current.revision or before.trial or current.trial:
        return current
    seconds = before.earlier_ready_seconds
    if before.is_online and before.is_ready:
        seconds += current.since - before.since
    has_booted = before.boot_id not in {"", current.boot_id}
    is_early_boot = has_booted and seconds < NORMAL_UPTIME_SECONDS
    has_crashed = current.restarts > before.restarts and current.since >= current.excused_until
    return current._replace(
        earlier_ready_seconds=0.0 if is_early_boot or has_crashed else seconds,
        early_boots=before.early_boots + is_early_boot,
    )

"""Decides the next steps that bring a pod closer to its spec.

The order is the same as the kubelet's. The network comes first, then the volumes, then the init containers
one at a time, and then the regular containers in spec order.

The steps are always derived from the observed state. A crash between two steps therefore needs no repair,
because the next decision starts from the state that actually exists. The functions in this module do no I/O.
"""

import math
from dataclasses import dataclass, field

import msgspec

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_spec import DEFAULT_GRACE_SECONDS, full_name, grace_of, is_long_running
from edgekube.agent.kubelet.pod import backoff, resize
from edgekube.agent.kubelet.pod.allocation import WHOLE_POD
from edgekube.agent.kubelet.pod.container_view import ContainerRole, ContainerView, PodSnapshot, pod_snapshot
from edgekube.agent.kubelet.pod.state import (
    AttachNetwork,
    ContainerToStop,
    CreateContainer,
    DetachNetwork,
    EnsureImage,
    EventOnce,
    Failure,
    FinishWorker,
    GrantResources,
    MakeVolumes,
    ObservedPod,
    Plan,
    RemoveContainer,
    RemoveVolumes,
    ResizeContainer,
    RunContainer,
    Step,
    StopContainers,
    WorkerState,
)
from edgekube.agent.kubelet.pod.status import SHOW_FAILURE_SECONDS, PodOutcome, pod_status
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.host.network.node_address import FALLBACK_IPV4, FALLBACK_IPV6
from edgekube.host.runtime.base import ContainerPhase

CONFLICT_RETRY_SECONDS = 1.0
DEADLINE_EXCEEDED = PodOutcome(
    "Failed", "DeadlineExceeded", "Pod was active on the node longer than the specified deadline"
)


@dataclass(slots=True)
class _Draft:
    """The steps for one pod while they are being decided.

    `due` collects the times at which the pod must be checked again.
    """

    pod_snapshot: PodSnapshot
    steps: list[Step] = field(default_factory=list)
    due: list[float] = field(default_factory=list)
    events: list[EventOnce] = field(default_factory=list)

    def at(self, timestamp: float) -> None:
        if self.pod_snapshot.now < timestamp != math.inf:
            self.due.append(timestamp)

    def finish(self, status: core_v1.PodStatus, *, final: bool = False) -> Plan:
        again = max(0.0, min(self.due) - self.pod_snapshot.now) if self.due else None
        return Plan(
            steps=tuple(self.steps),
            status=status,
            requeue_after=again,
            events=tuple(self.events),
            final=final,
        )


def plan(pod: core_v1.Pod, observed: ObservedPod, worker_state: WorkerState, now: float) -> Plan:
    """Return a pod's next steps, the status to report, and the delay before the next check.

    Args:
        observed: The current state of the pod's containers and of the node.
        worker_state: The worker's in-memory state from earlier steps.
        now: The current time, in seconds since the epoch.
    """
    snapshot = pod_snapshot(pod, observed, worker_state, now)
    draft = _Draft(snapshot)
    if snapshot.is_deleting:
        return _plan_deletion(draft)
    outcome = outcome_of(snapshot)
    if outcome is not None:
        return _plan_terminated(draft, outcome)
    if worker_state.shutdown_grace is None and observed.has_conflict:
        _wait_for_other_pod(draft)
    elif worker_state.shutdown_grace is None and not _runs_other_config(snapshot):
        _sync(draft)
    elif stop_step := _stop_step(snapshot):
        draft.steps.append(stop_step)
    elif worker_state.update is not None and worker_state.update.is_candidate:
        # The pod that this one replaces is stopped only when this one has its network and its volumes.
        _plan_sandbox(draft)
    return draft.finish(pod_status(snapshot))


def outcome_of(snapshot: PodSnapshot) -> PodOutcome | None:
    """Return the pod's terminal phase and its reason, or None if the pod has not terminated."""
    termination = snapshot.worker_state.termination
    for status in (snapshot.pod.status, snapshot.worker_state.status):
        if status is not None and status.phase in TERMINAL_PHASES:
            if termination is not None and status.phase == "Failed" and not status.reason:
                break  # The server sends only the phase, and the report must not erase the reason.
            return PodOutcome(status.phase, status.reason, status.message)
    if termination is not None:
        return PodOutcome("Failed", termination.reason, termination.message)
    if _deadline(snapshot) <= snapshot.now:
        return DEADLINE_EXCEEDED
    if any(
        view.exited and not view.succeeded and not snapshot.restarts(view)
        for view in snapshot.of(ContainerRole.INIT)
    ):
        return PodOutcome("Failed")
    mains = snapshot.of(ContainerRole.MAIN)
    if mains and all(view.exited and not snapshot.restarts(view) for view in mains):
        return PodOutcome("Succeeded" if all(view.succeeded for view in mains) else "Failed")
    return None


def _runs_other_config(snapshot: PodSnapshot) -> bool:
    """Return whether the pod must stop gracefully before its volumes get the files of a new configuration."""
    return any(
        container_labels.has_other_config(view.current.labels, snapshot.pod)
        for view in snapshot.views
        if view.current and view.running and view.superseded
    )


def _deadline(snapshot: PodSnapshot) -> float:
    seconds = snapshot.pod.spec.active_deadline_seconds
    start_time = snapshot.observed.start_time
    return math.inf if seconds is None or start_time is None else start_time + seconds


# Planning for a pod that should be running.


def _wait_for_other_pod(draft: _Draft) -> None:
    snapshot = draft.pod_snapshot
    message = "Waiting for another pod to stop, because it may use the same volume or host port"
    draft.events.append(EventOnce("Normal", "WaitingForPod", message, "", snapshot.pod.metadata.uid))
    draft.at(snapshot.now + CONFLICT_RETRY_SECONDS)


def _sync(draft: _Draft) -> None:
    snapshot = draft.pod_snapshot
    draft.at(_deadline(snapshot))
    if not _plan_sandbox(draft):
        return
    if resize.is_resize_requested(snapshot):
        pending = resize.pending_resize(snapshot)
        if pending is None:
            draft.steps.append(GrantResources())
            return
        draft.events.append(resize.pending_event(snapshot.pod, pending))
        if pending.reason == "Deferred":
            draft.at(snapshot.now + resize.RETRY_SECONDS)
    stops = tuple(stop for view in snapshot.views if (stop := _stop_for_restart(view, snapshot)) is not None)
    if stops:
        draft.steps.append(StopContainers(stops))
        return
    _plan_resize(draft)
    # Ephemeral containers start first, because they may be needed to debug why the others do not start.
    busy = [_plan_start(draft, view) for view in snapshot.of(ContainerRole.EPHEMERAL)]
    if any(busy):
        return
    main_created = any(view.created_in_current_run for view in snapshot.of(ContainerRole.MAIN))
    if not main_created and not _plan_init_containers(draft):
        return
    for view in snapshot.of(ContainerRole.SIDECAR, ContainerRole.MAIN):
        if _plan_start(draft, view):
            return


def _plan_sandbox(draft: _Draft) -> bool:
    """Add the steps that set up the pod's network and volumes. Return True if both are ready."""
    snapshot = draft.pod_snapshot
    worker_state = draft.pod_snapshot.worker_state
    attached = worker_state.attachment is not None or bool(snapshot.pod.spec.host_network)
    if not attached and not snapshot.observed.network_ready:
        return False
    failure = worker_state.sandbox
    if failure is not None and snapshot.now < failure.retry_at:
        draft.at(failure.retry_at)
        return attached and worker_state.volumes_ready
    if not attached:
        draft.steps.append(AttachNetwork())
        return False
    if (
        not worker_state.volumes_ready
        or worker_state.volumes_stale
        or worker_state.volumes_refresh_at <= snapshot.now
    ):
        draft.steps.append(MakeVolumes())
        return False
    draft.at(worker_state.volumes_refresh_at)
    return True


def _stop_for_restart(view: ContainerView, snapshot: PodSnapshot) -> ContainerToStop | None:
    """Return how to stop a running container that needs a restart, or None if it needs none."""
    if not view.running or view.current is None:
        return None
    if view.superseded:
        return ContainerToStop(view.name, view.current.id, 0, "Restarting all containers of the pod")
    grace = grace_of(snapshot.pod)
    if view.health.alive is False:
        return ContainerToStop(
            view.name, view.current.id, _probe_grace(view, grace), view.health.message, replace=True
        )
    if view.current.labels.get(container_labels.IMAGE, view.container.image) != view.container.image:
        message = f"Container {view.name} definition changed, will be restarted"
    elif view in resize.containers_to_resize(snapshot) and resize.needs_restart(view, snapshot):
        message = f"Container {view.name} resize requires restart"
    elif _has_previous_node_ip(view, snapshot):
        message = f"Container {view.name} has the node's previous IP address in a variable, will be restarted"
    elif view.current.id in snapshot.worker_state.outdated_mounts and is_long_running(
        snapshot.pod, view.container
    ):
        message = f"Container {view.name} started without a disk that is now mounted, will be restarted"
    else:
        return None
    return ContainerToStop(view.name, view.current.id, grace, message, replace=True)


def _has_previous_node_ip(view: ContainerView, snapshot: PodSnapshot) -> bool:
    """Return whether a long-running container must restart to get the node's new address.

    A container that runs to completion is left alone, because it would lose its work.
    """
    node_ip = snapshot.observed.node_ip
    if view.current is None or node_ip in {FALLBACK_IPV4, FALLBACK_IPV6}:
        return False
    has_changed = view.current.labels.get(container_labels.NODE_IP, node_ip) != node_ip
    return has_changed and is_long_running(snapshot.pod, view.container)


def _plan_resize(draft: _Draft) -> None:
    """Add the steps that update the cgroups of running containers for an in-place resize."""
    snapshot = draft.pod_snapshot
    error = draft.pod_snapshot.worker_state.resize
    changes = [
        ResizeContainer(view.name, view.current.id)
        for view in resize.containers_to_resize(snapshot)
        if view.current
    ]
    if resize.is_pod_to_resize(snapshot):
        changes.append(ResizeContainer(WHOLE_POD, WHOLE_POD))
    if changes and error is not None and snapshot.now < error.retry_at:
        draft.at(error.retry_at)
        return
    draft.steps += changes


def _probe_grace(view: ContainerView, grace: float) -> float:
    starting = view.container.startup_probe is not None and view.health.started is None
    probe = view.container.startup_probe if starting else view.container.liveness_probe
    probe_grace = probe.termination_grace_period_seconds if probe else None
    return grace if probe_grace is None else float(probe_grace)


def _plan_init_containers(draft: _Draft) -> bool:
    """Add the steps for the first unfinished init container. Return True if all have finished."""
    for view in draft.pod_snapshot.of(ContainerRole.INIT, ContainerRole.SIDECAR):
        if not view.initialized or (view.exited and draft.pod_snapshot.restarts(view)):
            _plan_start(draft, view)
            return False
    return True


def _plan_start(draft: _Draft, view: ContainerView) -> bool:
    """Add the steps that start one container. Return True if any steps were added."""
    current = view.current
    if view.running or (view.exited and not draft.pod_snapshot.restarts(view)):
        return False
    if current is not None and current.phase is ContainerPhase.CREATED:
        draft.steps.append(RunContainer(view.name, current.id))
        return True
    if _must_wait(draft, view):
        return False
    old_attempts = (*view.older, view.previous) if view.previous is not None else view.older
    draft.steps += [RemoveContainer(info.id, log=True) for info in old_attempts]
    draft.steps += [EnsureImage(view.name), CreateContainer(view.name, view.next_attempt, view.pod_restarts)]
    return True


def _must_wait(draft: _Draft, view: ContainerView) -> bool:
    snapshot = draft.pod_snapshot
    failure = snapshot.worker_state.failures.get(view.name)
    if failure is not None and snapshot.now < failure.retry_at:
        draft.at(failure.at + SHOW_FAILURE_SECONDS)
        draft.at(failure.retry_at)
        if failure.reason == "ErrImagePull" and snapshot.now >= failure.at + SHOW_FAILURE_SECONDS:
            draft.events += _pull_back_off(view, failure)
        return True
    if view.current is None or resize.is_outdated(view, snapshot):
        return False
    if view.superseded and container_labels.has_other_config(view.current.labels, snapshot.pod):
        return False
    if view.start_error is not None:
        draft.at(view.start_error.at + SHOW_FAILURE_SECONDS)
    until = backoff.retry_at(snapshot.worker_state.restarts.get(view.name), view.current.finished_at)
    if until <= snapshot.now:
        return False
    draft.at(until)
    message = f"Back-off restarting failed container {view.name} in pod {full_name(snapshot.pod)}"
    draft.events.append(EventOnce("Warning", "BackOff", message, view.name, view.current.id))
    return True


def _pull_back_off(view: ContainerView, failure: Failure) -> list[EventOnce]:
    text = f'Back-off pulling image "{failure.image}"'
    once = f"{view.name} {failure.at}"
    return [
        EventOnce("Normal", "BackOff", text, view.name, once),
        EventOnce("Warning", "Failed", "Error: ImagePullBackOff", view.name, once),
    ]


# Planning for a pod that has terminated or is being deleted.


def _plan_terminated(draft: _Draft, outcome: PodOutcome) -> Plan:
    """Stop a terminated pod's containers and release its network and volumes.

    Dead containers are kept so that their logs remain available.
    """
    snapshot = draft.pod_snapshot
    if outcome is DEADLINE_EXCEEDED:
        draft.events.append(
            EventOnce("Normal", outcome.reason, outcome.message, "", snapshot.pod.metadata.uid)
        )
    stop_step = _stop_step(snapshot)
    if stop_step:
        draft.steps.append(stop_step)
        return draft.finish(_with_termination_reason(snapshot, pod_status(snapshot)))
    _release(draft, everything=False)
    if snapshot.worker_state.final and snapshot.worker_state.status is not None:
        return draft.finish(snapshot.worker_state.status, final=True)
    if not snapshot.observed.containers and snapshot.pod.status.phase in TERMINAL_PHASES:
        return draft.finish(snapshot.pod.status, final=True)
    return draft.finish(pod_status(snapshot, outcome=outcome), final=True)


def _with_termination_reason(snapshot: PodSnapshot, status: core_v1.PodStatus) -> core_v1.PodStatus:
    """Add the termination reason to the pod's status before the pod has terminated.

    Users can then see the reason, and the agent can recover it after a restart.
    """
    termination = snapshot.worker_state.termination
    if termination is None:
        return status
    return msgspec.structs.replace(status, reason=termination.reason, message=termination.message)


def _plan_deletion(draft: _Draft) -> Plan:
    """Stop a deleted pod's containers, report its final status, and remove everything it used."""
    snapshot = draft.pod_snapshot
    stop_step = _stop_step(snapshot)
    if stop_step:
        draft.steps.append(stop_step)
        return draft.finish(pod_status(snapshot))
    final_status = snapshot.worker_state.status if snapshot.worker_state.final else None
    is_unknown = not snapshot.observed.containers and snapshot.worker_state.status is None
    if final_status is None and is_unknown and snapshot.pod.status.phase != "Running":
        # The pod never ran on this node, or is already cleaned up. There is no new status to report, unless a
        # restored snapshot shows the pod as running.
        final_status = snapshot.pod.status
    status = final_status or pod_status(snapshot, outcome=_final_outcome(snapshot))
    draft.steps += [RemoveContainer(info.id) for info in snapshot.observed.containers]
    _release(draft, everything=True)
    draft.steps.append(FinishWorker())
    return draft.finish(status, final=True)


def _final_outcome(snapshot: PodSnapshot) -> PodOutcome:
    """Return the final phase of a deleted pod. A pod that never ran counts as failed (KEP-3329)."""
    if snapshot.pod.status.phase in TERMINAL_PHASES:
        return PodOutcome(snapshot.pod.status.phase, snapshot.pod.status.reason, snapshot.pod.status.message)
    if snapshot.worker_state.termination is not None:
        return PodOutcome(
            "Failed", snapshot.worker_state.termination.reason, snapshot.worker_state.termination.message
        )
    last = [view.current if view.exited else view.previous for view in snapshot.of(ContainerRole.MAIN)]
    return PodOutcome("Succeeded" if all(info and info.exit_code == 0 for info in last) else "Failed")


def _stop_step(snapshot: PodSnapshot) -> StopContainers | None:
    """Return the step that stops all running containers, or None if none are running.

    Sidecars stop last, in the reverse of their start order (KEP-753).
    """
    stop_orders = {
        view.name: stop_order
        for stop_order, view in enumerate(reversed(snapshot.of(ContainerRole.SIDECAR)), 1)
    }
    grace = grace_of(snapshot.pod)
    termination = snapshot.worker_state.termination
    if termination is not None and termination.grace is not None:
        grace = max(1.0, min(grace, termination.grace))
    if snapshot.worker_state.removed:
        # Limit the grace period, because the pod is no longer visible in the API and no quota counts it.
        grace = min(grace, DEFAULT_GRACE_SECONDS)
    if snapshot.worker_state.shutdown_grace is not None:
        grace = max(1.0, min(grace, snapshot.worker_state.shutdown_grace))
    targets = tuple(
        ContainerToStop(
            view.name,
            view.current.id,
            grace,
            f"Stopping container {view.name}",
            stop_order=stop_orders.get(view.name, 0),
        )
        for view in snapshot.views
        if view.running and view.current is not None
    )
    return StopContainers(targets) if targets else None


def _release(draft: _Draft, *, everything: bool) -> None:
    worker_state = draft.pod_snapshot.worker_state
    # Remove the volumes first. On a full disk, the other steps may need the space.
    if not worker_state.volumes_removed or everything:
        draft.steps.append(RemoveVolumes(everything))
    # The worker is woken when the pod network is set up. If it has finished by then, the orphan cleaner
    # releases the pod's address.
    is_attached = not worker_state.detached and not draft.pod_snapshot.pod.spec.host_network
    if is_attached and draft.pod_snapshot.observed.network_ready:
        draft.steps.append(DetachNetwork())

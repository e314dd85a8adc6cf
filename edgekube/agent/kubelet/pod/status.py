"""Computes a pod's phase, conditions and container states from its containers.

The logic follows the kubelet's kubelet_pods.go and pod/types.go. The functions in this module do no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_spec import full_name, qos_class
from edgekube.agent.kubelet.pod import backoff, resize
from edgekube.agent.kubelet.pod.allocation import NO_RESOURCES, WHOLE_POD, with_granted_resources
from edgekube.agent.kubelet.pod.container_view import (
    REBOOT_EXIT_CODE,
    START_ERROR_EXIT_CODE,
    ContainerRole,
    ContainerView,
    PodSnapshot,
)
from edgekube.agent.kubelet.pod.state import Failure
from edgekube.api.edge.failure_causes import CONTAINER_CAUSE_PREFIX
from edgekube.api.edge.listeners import PORT_CLOSED
from edgekube.api.helpers.node_features import restarts_all_containers
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import texts_of_pod
from edgekube.api.types import core_v1
from edgekube.host.network.base import Attachment
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase
from edgekube.lib.clock import format_time
from edgekube.lib.formats.duration import format_duration

EPOCH_TIME = "1970-01-01T00:00:00Z"
"""The start time that the kubelet reports for a container that could not be started."""
SHOW_FAILURE_SECONDS = 3.0
"""The time for which a failure shows its own reason before the status changes to the back-off reason."""
MAX_TERMINATION_MESSAGES_LENGTH = 12 * 1024
"""The maximum total length of the termination messages of a pod's containers, in characters."""
MAX_DETAIL_LENGTH = 400
REBOOT_MESSAGE = "The container was terminated when the node restarted"

NEVER_RAN = core_v1.ContainerStateTerminated(
    exit_code=REBOOT_EXIT_CODE,
    reason="ContainerStatusUnknown",
    message="The container could not be located when the pod was terminated",
)
"""The final state of a container whose pod terminated before it started (kubelet's TerminatePod)."""


@dataclass(frozen=True, slots=True)
class PodOutcome:
    """The result of a terminated pod: its phase (Succeeded or Failed), reason and message."""

    phase: str
    reason: str = ""
    message: str = ""


def pod_status(snapshot: PodSnapshot, *, outcome: PodOutcome | None = None) -> core_v1.PodStatus:
    """Return the pod's current status, or its final status if an `outcome` is given."""
    pod = snapshot.pod
    worker_state = snapshot.worker_state
    node_ip = snapshot.observed.node_ip
    previous_status = worker_state.status or pod.status
    phase = outcome.phase if outcome else _phase(snapshot)
    address = worker_state.attachment.address if worker_state.attachment else previous_status.pod_ip
    if pod.spec.host_network:
        address = node_ip
    is_terminated = outcome is not None
    # Omit containers that never started. Otherwise, kubectl would permanently show their reason,
    # ContainerCreating, instead of the pod's.
    has_reason = outcome is not None and bool(outcome.reason)

    def statuses(*roles: ContainerRole) -> tuple[core_v1.ContainerStatus, ...]:
        views = [view for view in snapshot.of(*roles) if view.created_in_current_run or not has_reason]
        if ContainerRole.INIT not in roles:
            views.sort(key=lambda row: row.name)
        return tuple(_container(snapshot, view, is_terminated=is_terminated) for view in views)

    return core_v1.PodStatus(
        phase=phase,
        reason=outcome.reason if outcome else "",
        message=outcome.message if outcome else "",
        conditions=_conditions(snapshot, previous_status, phase),
        init_container_statuses=statuses(ContainerRole.INIT, ContainerRole.SIDECAR),
        container_statuses=statuses(ContainerRole.MAIN),
        ephemeral_container_statuses=statuses(ContainerRole.EPHEMERAL),
        host_ip=node_ip,
        host_ips=tuple(core_v1.HostIP(ip=item) for item in (node_ip, snapshot.observed.other_ip) if item),
        pod_ip=address,
        pod_ips=_addresses(address, worker_state.attachment, previous_status),
        start_time=previous_status.start_time or format_time(_start_time(snapshot)),
        qos_class=pod.status.qos_class or qos_class(pod),
        observed_generation=pod.metadata.generation,
        allocated_resources=_allocated(snapshot),
        resources=worker_state.applied.get(WHOLE_POD) or worker_state.granted.get(WHOLE_POD),
    )


def _allocated(snapshot: PodSnapshot) -> dict[str, str]:
    """Return the total resource requests that the node has allocated to the pod."""
    if not any(resources.requests for resources in snapshot.worker_state.granted.values()):
        return {}
    granted = with_granted_resources(snapshot.pod, snapshot.worker_state.granted)
    return texts_of_pod(msgspec.to_builtins(granted.spec), "requests")


def _addresses(
    address: str, attachment: Attachment | None, previous_status: core_v1.PodStatus
) -> tuple[core_v1.PodIP, ...]:
    """Return all of the pod's IP addresses, with `address` as the primary one."""
    if attachment is not None and attachment.address == address:
        return tuple(core_v1.PodIP(ip=item) for item in attachment.addresses)
    if previous_status.pod_ips and previous_status.pod_ips[0].ip == address:
        return previous_status.pod_ips
    return (core_v1.PodIP(ip=address),) if address else ()


def _start_time(snapshot: PodSnapshot) -> float:
    return min(
        (info.created_at for info in snapshot.observed.containers if info.created_at), default=snapshot.now
    )


def _is_initialized(snapshot: PodSnapshot) -> bool:
    return all(view.initialized for view in snapshot.of(ContainerRole.INIT, ContainerRole.SIDECAR))


def _phase(snapshot: PodSnapshot) -> str:
    mains = snapshot.of(ContainerRole.MAIN)
    main_created = any(view.created_in_current_run or view.superseded for view in mains)
    if not main_created and not _is_initialized(snapshot):
        return "Pending"
    never_ran = [
        view
        for view in mains
        if view.previous is None and (view.current is None or view.current.phase is ContainerPhase.CREATED)
    ]
    return "Pending" if never_ran else "Running"


# Pod conditions.


def _conditions(
    snapshot: PodSnapshot, previous_status: core_v1.PodStatus, phase: str
) -> tuple[core_v1.PodCondition, ...]:
    pod = snapshot.pod
    views = snapshot.views
    worker_state = snapshot.worker_state
    # A pod with containers has a sandbox, even if a restarted agent has not checked it yet.
    sandbox = (
        worker_state.attachment is not None
        or worker_state.volumes_ready
        or any(view.created_in_current_run for view in views)
    )
    ready = _containers_ready(views, phase)
    condition_values = {
        "PodReadyToStartContainers": (sandbox and not worker_state.detached, "", ""),
        "Initialized": _init_condition(views, phase),
        "Ready": _readiness_gates_condition(pod) if ready[0] else ready,
        "ContainersReady": ready,
    }
    if (suspension := worker_state.suspension_reason) and not ready[0] and phase not in TERMINAL_PHASES:
        condition_values["Ready"] = (False, suspension, "The node has stopped the pod on purpose.")
    has_restart_rule = restarts_all_containers(pod.spec)
    if has_restart_rule and any(view.superseded and view.running for view in views):
        condition_values["AllContainersRestarting"] = (
            True,
            "RestartAllContainersStarted",
            "container exited with restart policy rule",
        )
    elif has_restart_rule and any(view.pod_restarts for view in views):
        condition_values["AllContainersRestarting"] = (False, "", "")
    if worker_state.termination is not None and worker_state.termination.disrupted:
        condition_values["DisruptionTarget"] = (
            True,
            "TerminationByKubelet",
            worker_state.termination.message,
        )
    if phase not in TERMINAL_PHASES:
        condition_values |= resize.conditions(snapshot)
        if worker_state.listeners is not None:
            condition_values[PORT_CLOSED] = (True, "ListensOnlyOn", worker_state.listeners)
        for view in views:
            cause, detail = _cause(snapshot, view)
            if cause:
                kind = CONTAINER_CAUSE_PREFIX + view.name
                condition_values[kind] = (True, cause, detail[:MAX_DETAIL_LENGTH])
        if worker_state.update is not None:
            condition_values.update(worker_state.update.conditions)
    old = {condition.type: condition for condition in previous_status.conditions}
    # Other components own the remaining conditions, such as PodScheduled and readiness gates.
    return tuple(
        _condition(kind, condition_value, old.get(kind), now=snapshot.now, generation=pod.metadata.generation)
        for kind, condition_value in condition_values.items()
    )


def _cause(snapshot: PodSnapshot, view: ContainerView) -> tuple[str, str]:
    """Return the problem reason and the details for a container that is waiting or keeps exiting.

    The reason is "" if the container's status is all that is known.
    """
    state = snapshot.worker_state
    if _waiting(snapshot, view) is not None:
        if failure := state.failures.get(view.name) or (None if state.volumes_ready else state.sandbox):
            return failure.cause, failure.image
        if state.sandbox and not view.exited:
            return state.sandbox.cause, ""
        if view.name in state.slow_pulls and not view.exited:
            return "PodStarting", ""
    if view.start_error is not None:
        return view.start_error.cause, ""
    return _exit_cause(snapshot, view)


def _exit_cause(snapshot: PodSnapshot, view: ContainerView) -> tuple[str, str]:
    """Return the problem reason and the details for the container's last exit, or empty strings."""
    state = snapshot.worker_state
    # Unlike the restart count, the delay does not grow with reboots and updates.
    restart = state.restarts.get(view.name)
    is_repeated = restart is not None and restart.delay > backoff.INITIAL_DELAY_SECONDS
    last = view.current if view.exited else view.previous
    # Rare crashes do not raise the delay. The first of the counted restarts can be due to a reboot.
    if restart and restart.count >= 3 and last and (last.exit_code or last.id in state.exit_causes):
        is_repeated = True
    if last is None or not (view.exited or is_repeated):
        return "", ""
    cause, message = state.exit_causes.get(last.id, ("", ""))
    # A program that has succeeded shows that the node can run its image.
    if not cause or (cause == "ImageWrongArchitecture" and last.exit_code == 0):
        error = state.system_errors.get(last.id)
        details = f'Its last output contains the error "{error}".' if error else ""
        return ("CrashLoopBackOff", details) if is_repeated or error else ("", "")
    return cause, message


def _condition(
    kind: str,
    condition_value: tuple[bool, str, str],
    old: core_v1.PodCondition | None,
    *,
    now: float,
    generation: int | None,
) -> core_v1.PodCondition:
    value, reason, message = condition_value
    status = "True" if value else "False"
    since = old.last_transition_time if old is not None and old.status == status else ""
    return core_v1.PodCondition(
        type=kind,
        status=status,
        reason=reason,
        message=message,
        last_transition_time=since or format_time(now),
        observed_generation=generation,
    )


def _init_condition(views: Sequence[ContainerView], phase: str) -> tuple[bool, str, str]:
    if phase == "Succeeded":
        return True, "PodCompleted", ""
    if any(view.role is ContainerRole.MAIN and view.created_in_current_run for view in views):
        return True, "", ""
    missing = [
        view.name
        for view in views
        if view.role in (ContainerRole.INIT, ContainerRole.SIDECAR) and not view.initialized
    ]
    if missing:
        return False, "ContainersNotInitialized", f"containers with incomplete status: [{' '.join(missing)}]"
    return True, "", ""


def _containers_ready(views: Sequence[ContainerView], phase: str) -> tuple[bool, str, str]:
    if phase in TERMINAL_PHASES:
        return False, "PodCompleted" if phase == "Succeeded" else "PodFailed", ""
    unready = [
        view.name
        for view in views
        if view.role in (ContainerRole.MAIN, ContainerRole.SIDECAR) and not view.ready
    ]
    if unready:
        return False, "ContainersNotReady", f"containers with unready status: [{' '.join(unready)}]"
    return True, "", ""


def _readiness_gates_condition(pod: core_v1.Pod) -> tuple[bool, str, str]:
    """Return the Ready condition of a pod whose containers are ready, based on its readiness gates."""
    conditions = {c.type: c.status for c in pod.status.conditions}
    for gate in pod.spec.readiness_gates:
        status = conditions.get(gate.condition_type)
        if status is None:
            return (
                False,
                "ReadinessGatesNotReady",
                f'corresponding condition of pod readiness gate "{gate.condition_type}" does not exist.',
            )
        if status != "True":
            return (
                False,
                "ReadinessGatesNotReady",
                f'the status of pod readiness gate "{gate.condition_type}" is not "True", but {status}',
            )
    return True, "", ""


# Container statuses.


def _container(snapshot: PodSnapshot, view: ContainerView, *, is_terminated: bool) -> core_v1.ContainerStatus:
    current = view.current
    previous = view.previous
    last: ContainerInfo | None
    reported: ContainerInfo | None
    waiting = None if is_terminated and view.exited else _waiting(snapshot, view)
    if current is not None and view.running:
        running = core_v1.ContainerStateRunning(started_at=format_time(current.started_at))
        state = core_v1.ContainerState(running=running)
        last = previous
        reported = current
    elif current is not None and view.exited and waiting is None:
        terminated = _terminated(snapshot, view, current)
        state = core_v1.ContainerState(terminated=terminated)
        last = previous
        reported = current
    elif is_terminated and previous is not None:
        # The next attempt was created but will never start.
        terminated = _terminated(snapshot, view, previous)
        state = core_v1.ContainerState(terminated=terminated)
        last = None
        reported = previous
    elif is_terminated and view.role is ContainerRole.MAIN and _is_initialized(snapshot):
        state = core_v1.ContainerState(terminated=NEVER_RAN)
        last = None
        reported = None
    else:
        dead = current if view.exited else previous
        state = core_v1.ContainerState(waiting=waiting or _creating(snapshot))
        last = dead
        reported = dead
    return core_v1.ContainerStatus(
        name=view.name,
        image=(reported and reported.labels.get(container_labels.IMAGE)) or view.container.image,
        image_id=reported.labels.get(container_labels.IMAGE_ID, reported.image_id) if reported else "",
        container_id=f"{reported.runtime}://{reported.id}" if reported else "",
        restart_count=_restart_count(view),
        ready=_is_ready(view),
        started=None if view.role is ContainerRole.EPHEMERAL else view.started,
        state=state,
        last_state=core_v1.ContainerState(terminated=_terminated(snapshot, view, last)) if last else None,
        stop_signal=view.container.lifecycle.stop_signal if view.container.lifecycle else "",
        allocated_resources=snapshot.worker_state.granted.get(view.name, NO_RESOURCES).requests,
        allocated_resources_status=snapshot.observed.device_health.get(view.name, ()),
        resources=_resources(snapshot, view),
        user=_user(reported),
    )


def _resources(snapshot: PodSnapshot, view: ContainerView) -> core_v1.ResourceRequirements | None:
    """Return the resources applied to a running container, excluding pod-level limits.

    For a container that is not running, return the resources allocated to it, or None if it has not been
    created.
    """
    granted = snapshot.worker_state.granted.get(view.name, NO_RESOURCES)
    if not view.running:
        return granted if view.current else None
    found = resize.actual_resources(view, snapshot)
    limits = {name: amount for name, amount in found.limits.items() if name in granted.limits}
    return msgspec.structs.replace(found, limits=limits)


def _user(info: ContainerInfo | None) -> core_v1.ContainerUser | None:
    """Return the user and groups that the container's first process started with (KEP-3619)."""
    if info is None or (user := info.user) is None:
        return None
    groups = tuple(dict.fromkeys((user.gid, *user.groups)))
    if max(user.uid, *groups) >= 2**31:
        # An image can name such an ID, but the API server would reject the whole status.
        return None
    return core_v1.ContainerUser(
        linux=core_v1.LinuxContainerUser(uid=user.uid, gid=user.gid, supplemental_groups=groups)
    )


def _restart_count(view: ContainerView) -> int:
    """Return a container's restartCount, which includes only restarts that have begun to run.

    Clients assume that the container has run again when the count increases.
    """
    attempt = container_labels.attempt_of(view.current.labels) if view.current else view.next_attempt
    return attempt if view.running or view.exited else max(attempt - 1, 0)


def _is_ready(view: ContainerView) -> bool:
    """Return the `ready` field of a container's status.

    An init container is ready when it has completed. An ephemeral container is never ready.
    """
    if view.role is ContainerRole.INIT:
        return view.initialized
    return view.role is not ContainerRole.EPHEMERAL and view.ready


def _creating(snapshot: PodSnapshot) -> core_v1.ContainerStateWaiting:
    """Return the state of a container that does not exist yet, including any volume or network error."""
    return core_v1.ContainerStateWaiting(
        reason="PodInitializing" if snapshot.pod.spec.init_containers else "ContainerCreating",
        message=snapshot.worker_state.sandbox.message if snapshot.worker_state.sandbox else "",
    )


def _waiting(snapshot: PodSnapshot, view: ContainerView) -> core_v1.ContainerStateWaiting | None:
    """Return why a container that should be running is waiting, or None if it is not waiting."""
    if view.running or (view.exited and (snapshot.is_deleting or not snapshot.restarts(view))):
        return None
    failure = snapshot.worker_state.failures.get(view.name)
    if failure is not None:
        return _failed(failure, snapshot.now)
    if view.start_error is not None and snapshot.now < view.start_error.at + SHOW_FAILURE_SECONDS:
        return core_v1.ContainerStateWaiting(reason="RunContainerError", message=view.start_error.message)
    sandbox = snapshot.worker_state.sandbox
    lacks_volumes = sandbox and sandbox.reason == "FailedMount" and not snapshot.worker_state.volumes_ready
    if view.exited and view.current is not None and not lacks_volumes:
        return _crash_loop(snapshot, view, view.current)
    return _creating(snapshot)


def _crash_loop(
    snapshot: PodSnapshot, view: ContainerView, exited: ContainerInfo
) -> core_v1.ContainerStateWaiting | None:
    restart = snapshot.worker_state.restarts.get(view.name)
    if (
        restart is None
        or snapshot.worker_state.suspension_reason
        or backoff.retry_at(restart, exited.finished_at) <= snapshot.now
        or resize.is_outdated(view, snapshot)
    ):
        return None
    text = (
        f"back-off {format_duration(restart.delay)} restarting failed "
        f"container={view.name} pod={full_name(snapshot.pod)}"
    )
    return core_v1.ContainerStateWaiting(reason="CrashLoopBackOff", message=text)


def _failed(failure: Failure, now: float) -> core_v1.ContainerStateWaiting:
    if failure.reason == "ErrImagePull" and now >= failure.at + SHOW_FAILURE_SECONDS:
        text = f'Back-off pulling image "{failure.image}": ErrImagePull: {failure.message}'
        return core_v1.ContainerStateWaiting(reason="ImagePullBackOff", message=text)
    return core_v1.ContainerStateWaiting(reason=failure.reason, message=failure.message)


def _terminated(
    snapshot: PodSnapshot, view: ContainerView, info: ContainerInfo
) -> core_v1.ContainerStateTerminated:
    max_length = MAX_TERMINATION_MESSAGES_LENGTH // max(len(snapshot.views), 1)
    message = (snapshot.worker_state.messages.get(info.id, "") or info.error)[:max_length]
    return core_v1.ContainerStateTerminated(
        container_id=f"{info.runtime}://{info.id}",
        exit_code=info.exit_code,
        reason=_reason(snapshot, view, info),
        message=message or (REBOOT_MESSAGE if _is_lost(info, view) else ""),
        started_at=format_time(info.started_at) or EPOCH_TIME,
        finished_at=format_time(info.finished_at),
    )


def _is_lost(info: ContainerInfo, view: ContainerView) -> bool:
    return view.lost and view.current is not None and info.id == view.current.id


def _reason(snapshot: PodSnapshot, view: ContainerView, info: ContainerInfo) -> str:
    if _is_lost(info, view):
        return "ContainerStatusUnknown"
    if info.id in snapshot.worker_state.start_errors and info.exit_code == START_ERROR_EXIT_CODE:
        return "StartError"
    if info.oom_killed:
        return "OOMKilled"
    return "Completed" if info.exit_code == 0 else "Error"

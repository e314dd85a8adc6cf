"""A pod's status from its containers: phase, conditions, container states. Pure (kubelet_pods.go, pod/types.go)."""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import texts_of_pod
from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time
from edgekube.lib.formats.duration import format_duration
from edgekube.network.base import Attachment
from edgekube.node.common import container_labels
from edgekube.node.common.pod_spec import full_name, qos_class
from edgekube.node.pod import backoff, resize
from edgekube.node.pod.allocation import NOTHING, WHOLE_POD, with_granted_resources
from edgekube.node.pod.container_view import LOST_EXIT, ContainerRole, ContainerView, PodSnapshot
from edgekube.node.pod.state import Failure
from edgekube.runtime.base import ContainerInfo, ContainerPhase

NEVER = "1970-01-01T00:00:00Z"
"""When a container that could not be started was, as the kubelet has it."""
FRESH = 3.0
"""Seconds for which a failure shows its own reason before its back-off's."""
MESSAGES = 12 * 1024
"""Characters that the termination messages of a pod's containers may have in all."""
LOST_MESSAGE = "The container ended when the node restarted"

NEVER_RAN = core_v1.ContainerStateTerminated(
    exit_code=LOST_EXIT,
    reason="ContainerStatusUnknown",
    message="The container could not be located when the pod was terminated",
)
"""The last state of a container whose pod ended before its start (kubelet's TerminatePod)."""


@dataclass(frozen=True, slots=True)
class PodOutcome:
    """How a pod ended: Succeeded or Failed, and why."""

    phase: str
    reason: str = ""
    message: str = ""


def pod_status(seen: PodSnapshot, *, outcome: PodOutcome | None = None) -> core_v1.PodStatus:
    """Return the status; with an `outcome` the pod has ended so."""
    pod = seen.pod
    memory = seen.memory
    node_ip = seen.observed.node_ip
    before = memory.status or pod.status
    phase = outcome.phase if outcome else _phase(seen)
    address = memory.attachment.address if memory.attachment else before.pod_ip
    if pod.spec.host_network:
        address = node_ip
    ended = outcome is not None
    # kubectl shows a waiting container's reason rather than the pod's: ContainerCreating, for ever.
    refused = outcome is not None and bool(outcome.reason)

    def statuses(*roles: ContainerRole) -> tuple[core_v1.ContainerStatus, ...]:
        rows = [row for row in seen.of(*roles) if row.begun or not refused]
        if ContainerRole.INIT not in roles:
            rows.sort(key=lambda row: row.name)
        return tuple(_container(seen, row, ended=ended) for row in rows)

    return core_v1.PodStatus(
        phase=phase,
        reason=outcome.reason if outcome else "",
        message=outcome.message if outcome else "",
        conditions=_conditions(seen, before, phase),
        init_container_statuses=statuses(ContainerRole.INIT, ContainerRole.SIDECAR),
        container_statuses=statuses(ContainerRole.MAIN),
        ephemeral_container_statuses=statuses(ContainerRole.VISITOR),
        host_ip=node_ip,
        host_ips=tuple(core_v1.HostIP(ip=item) for item in (node_ip, seen.observed.other_ip) if item),
        pod_ip=address,
        pod_ips=_addresses(address, memory.attachment, before),
        start_time=before.start_time or format_time(_begun(seen)),
        qos_class=pod.status.qos_class or qos_class(pod),
        observed_generation=pod.metadata.generation,
        allocated_resources=_allocated(seen),
        resources=memory.applied.get(WHOLE_POD) or memory.granted.get(WHOLE_POD),
    )


def _allocated(seen: PodSnapshot) -> dict[str, str]:
    """Return the requests that the whole pod was granted."""
    if not any(one.requests for one in seen.memory.granted.values()):
        return {}
    granted = with_granted_resources(seen.pod, seen.memory.granted)
    return texts_of_pod(msgspec.to_builtins(granted.spec), "requests")


def _addresses(
    address: str, attachment: Attachment | None, before: core_v1.PodStatus
) -> tuple[core_v1.PodIP, ...]:
    """Return all of the pod's addresses, of which `address` is the main one."""
    if attachment is not None and attachment.address == address:
        return tuple(core_v1.PodIP(ip=item) for item in attachment.addresses)
    if before.pod_ips and before.pod_ips[0].ip == address:
        return before.pod_ips
    return (core_v1.PodIP(ip=address),) if address else ()


def _begun(seen: PodSnapshot) -> float:
    return min((info.created_at for info in seen.observed.containers if info.created_at), default=seen.now)


def _is_initialized(seen: PodSnapshot) -> bool:
    return all(row.initialized for row in seen.of(ContainerRole.INIT, ContainerRole.SIDECAR))


def _phase(seen: PodSnapshot) -> str:
    mains = seen.of(ContainerRole.MAIN)
    begun = any(row.begun or row.superseded for row in mains)
    if not begun and not _is_initialized(seen):
        return "Pending"
    never_ran = [
        row
        for row in mains
        if row.previous is None and (row.current is None or row.current.phase is ContainerPhase.CREATED)
    ]
    return "Pending" if never_ran else "Running"


# --- conditions -------------------------------------------------------------------------------


def _conditions(seen: PodSnapshot, before: core_v1.PodStatus, phase: str) -> tuple[core_v1.PodCondition, ...]:
    pod = seen.pod
    rows = seen.rows
    memory = seen.memory
    # Containers that run have their sandbox, though a restarted agent has not looked at it yet.
    sandbox = memory.attachment is not None or memory.volumes_ready or any(row.begun for row in rows)
    ready = _containers_ready(rows, phase)
    verdicts = {
        "PodReadyToStartContainers": (sandbox and not memory.detached, "", ""),
        "Initialized": _init_condition(rows, phase),
        "Ready": _gates(pod) if ready[0] else ready,
        "ContainersReady": ready,
    }
    if any(row.superseded and row.running for row in rows):
        verdicts["AllContainersRestarting"] = (
            True,
            "RestartAllContainersStarted",
            "container exited with restart policy rule",
        )
    elif any(row.pod_restarts for row in rows):
        verdicts["AllContainersRestarting"] = (False, "", "")
    if memory.termination is not None and memory.termination.disrupted:
        verdicts["DisruptionTarget"] = (True, "TerminationByKubelet", memory.termination.message)
    if phase not in TERMINAL_PHASES:
        verdicts |= resize.conditions(seen)
    old = {condition.type: condition for condition in before.conditions}
    # Conditions of others (PodScheduled, readiness gates) are theirs to keep.
    return tuple(
        _condition(kind, verdict, old.get(kind), now=seen.now, generation=pod.metadata.generation)
        for kind, verdict in verdicts.items()
    )


def _condition(
    kind: str,
    verdict: tuple[bool, str, str],
    old: core_v1.PodCondition | None,
    *,
    now: float,
    generation: int | None,
) -> core_v1.PodCondition:
    value, reason, message = verdict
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


def _init_condition(rows: Sequence[ContainerView], phase: str) -> tuple[bool, str, str]:
    if phase == "Succeeded":
        return True, "PodCompleted", ""
    if any(row.role is ContainerRole.MAIN and row.begun for row in rows):
        return True, "", ""
    missing = [
        row.name
        for row in rows
        if row.role in (ContainerRole.INIT, ContainerRole.SIDECAR) and not row.initialized
    ]
    if missing:
        return False, "ContainersNotInitialized", f"containers with incomplete status: [{' '.join(missing)}]"
    return True, "", ""


def _containers_ready(rows: Sequence[ContainerView], phase: str) -> tuple[bool, str, str]:
    if phase in TERMINAL_PHASES:
        return False, "PodCompleted" if phase == "Succeeded" else "PodFailed", ""
    unready = [
        row.name for row in rows if row.role in (ContainerRole.MAIN, ContainerRole.SIDECAR) and not row.ready
    ]
    if unready:
        return False, "ContainersNotReady", f"containers with unready status: [{' '.join(unready)}]"
    return True, "", ""


def _gates(pod: core_v1.Pod) -> tuple[bool, str, str]:
    """Return the Ready verdict of a pod whose containers are ready: its readiness gates decide."""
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


# --- containers -------------------------------------------------------------------------------


def _container(seen: PodSnapshot, row: ContainerView, *, ended: bool) -> core_v1.ContainerStatus:
    current = row.current
    previous = row.previous
    last: ContainerInfo | None
    shown: ContainerInfo | None
    waiting = None if ended and row.exited else _waiting(seen, row)
    if current is not None and row.running:
        running = core_v1.ContainerStateRunning(started_at=format_time(current.started_at))
        state = core_v1.ContainerState(running=running)
        last = previous
        shown = current
    elif current is not None and row.exited and waiting is None:
        terminated = _terminated(seen, row, current)
        state = core_v1.ContainerState(terminated=terminated)
        last = previous
        shown = current
    elif ended and previous is not None:
        # The next attempt was made and will never start.
        terminated = _terminated(seen, row, previous)
        state = core_v1.ContainerState(terminated=terminated)
        last = None
        shown = previous
    elif ended and row.role is ContainerRole.MAIN and _is_initialized(seen):
        state = core_v1.ContainerState(terminated=NEVER_RAN)
        last = None
        shown = None
    else:
        dead = current if row.exited else previous
        state = core_v1.ContainerState(waiting=waiting or _creating(seen))
        last = dead
        shown = dead
    return core_v1.ContainerStatus(
        name=row.name,
        image=(shown and shown.labels.get(container_labels.IMAGE)) or row.container.image,
        image_id=shown.labels.get(container_labels.IMAGE_ID, shown.image_id) if shown else "",
        container_id=f"{shown.runtime}://{shown.id}" if shown else "",
        restart_count=_restart_count(row),
        ready=_is_ready(row),
        started=None if row.role is ContainerRole.VISITOR else row.started,
        state=state,
        last_state=core_v1.ContainerState(terminated=_terminated(seen, row, last)) if last else None,
        stop_signal=row.container.lifecycle.stop_signal if row.container.lifecycle else "",
        allocated_resources=seen.memory.granted.get(row.name, NOTHING).requests,
        allocated_resources_status=seen.observed.device_health.get(row.name, ()),
        resources=_resources(seen, row),
        user=_user(shown),
    )


def _resources(seen: PodSnapshot, row: ContainerView) -> core_v1.ResourceRequirements | None:
    """Return what a container has in its cgroup, without the pod's limits; what it was granted, unless it runs."""
    granted = seen.memory.granted.get(row.name, NOTHING)
    if not row.running:
        return granted if row.current else None
    found = resize.actual_resources(row, seen)
    limits = {name: amount for name, amount in found.limits.items() if name in granted.limits}
    return msgspec.structs.replace(found, limits=limits)


def _user(info: ContainerInfo | None) -> core_v1.ContainerUser | None:
    """Return who a container's first process was started as (KEP-3619)."""
    if info is None or (user := info.user) is None:
        return None
    groups = tuple(dict.fromkeys((user.gid, *user.groups)))
    return core_v1.ContainerUser(
        linux=core_v1.LinuxContainerUser(uid=user.uid, gid=user.gid, supplemental_groups=groups)
    )


def _restart_count(row: ContainerView) -> int:
    """Count an attempt from its start on: clients that see the number rise expect that it has run."""
    attempt = container_labels.attempt_of(row.current.labels) if row.current else row.next_attempt
    return attempt if row.running or row.exited else max(attempt - 1, 0)


def _is_ready(row: ContainerView) -> bool:
    """Tell what `ready` says: of an init container that it is done, of an ephemeral one nothing."""
    if row.role is ContainerRole.INIT:
        return row.initialized
    return row.role is not ContainerRole.VISITOR and row.ready


def _creating(seen: PodSnapshot) -> core_v1.ContainerStateWaiting:
    """Return the state of a container that does not exist yet, with the error of the pod's volumes or network, if any."""
    return core_v1.ContainerStateWaiting(
        reason="PodInitializing" if seen.pod.spec.init_containers else "ContainerCreating",
        message=seen.memory.sandbox.message if seen.memory.sandbox else "",
    )


def _waiting(seen: PodSnapshot, row: ContainerView) -> core_v1.ContainerStateWaiting | None:
    """Return why the container does not run although it should; None when it does or need not."""
    if row.running or (row.exited and (seen.ending or not seen.restarts(row))):
        return None
    failure = seen.memory.failures.get(row.name)
    if failure is not None:
        return _failed(row, failure, seen.now)
    if row.start_error is not None and seen.now < row.start_error.at + FRESH:
        return core_v1.ContainerStateWaiting(reason="RunContainerError", message=row.start_error.message)
    if row.exited and row.current is not None:
        return _crash_loop(seen, row, row.current)
    return _creating(seen)


def _crash_loop(
    seen: PodSnapshot, row: ContainerView, exited: ContainerInfo
) -> core_v1.ContainerStateWaiting | None:
    restart = seen.memory.restarts.get(row.name)
    if (
        restart is None
        or backoff.retry_at(restart, exited.finished_at) <= seen.now
        or resize.is_outdated(row, seen)
    ):
        return None
    text = f"back-off {format_duration(restart.delay)} restarting failed container={row.name} pod={full_name(seen.pod)}"
    return core_v1.ContainerStateWaiting(reason="CrashLoopBackOff", message=text)


def _failed(row: ContainerView, failure: Failure, now: float) -> core_v1.ContainerStateWaiting:
    if failure.reason == "ErrImagePull" and now >= failure.at + FRESH:
        text = f'Back-off pulling image "{row.container.image}": ErrImagePull: {failure.message}'
        return core_v1.ContainerStateWaiting(reason="ImagePullBackOff", message=text)
    return core_v1.ContainerStateWaiting(reason=failure.reason, message=failure.message)


def _terminated(
    seen: PodSnapshot, row: ContainerView, info: ContainerInfo
) -> core_v1.ContainerStateTerminated:
    room = MESSAGES // max(len(seen.rows), 1)
    message = (seen.memory.messages.get(info.id, "") or info.error)[:room]
    return core_v1.ContainerStateTerminated(
        container_id=f"{info.runtime}://{info.id}",
        exit_code=info.exit_code,
        reason=_reason(info, row),
        message=message or (LOST_MESSAGE if _is_lost(info, row) else ""),
        started_at=format_time(info.started_at) or NEVER,
        finished_at=format_time(info.finished_at),
    )


def _is_lost(info: ContainerInfo, row: ContainerView) -> bool:
    return row.lost and row.current is not None and info.id == row.current.id


def _reason(info: ContainerInfo, row: ContainerView) -> str:
    if _is_lost(info, row):
        return "ContainerStatusUnknown"
    if row.start_error is not None and row.current is not None and info.id == row.current.id:
        return "StartError"
    if info.oom_killed:
        return "OOMKilled"
    return "Completed" if info.exit_code == 0 else "Error"

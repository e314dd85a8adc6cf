"""Containers of a pod as a plan sees them: the spec next to the runtime's state."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum

from edgekube.api.helpers.node_features import restarts_all_containers
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.node.common import container_labels
from edgekube.node.common.pod_spec import ephemeral_containers, is_sidecar
from edgekube.node.pod.state import Failure, ObservedPod, WorkerState
from edgekube.node.probes.state import UNKNOWN, Health
from edgekube.runtime.base import ContainerInfo, ContainerPhase

LOST_EXIT = 137
"""Exit code of a container that a reboot ended, as the kubelet's ContainerStatusUnknown has it."""
START_ERROR_EXIT = 128


class ContainerRole(Enum):
    """Role of a container in its pod."""

    INIT = "init"
    SIDECAR = "sidecar"
    MAIN = "main"
    VISITOR = "visitor"
    """An ephemeral container: starts whenever it can, and never again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerView:
    """A container: the newest attempt, the one before, and what is remembered."""

    container: core_v1.Container
    role: ContainerRole
    current: ContainerInfo | None = None
    previous: ContainerInfo | None = None
    older: tuple[ContainerInfo, ...] = ()
    """Attempts nobody needs."""
    next_attempt: int = 0
    start_error: Failure | None = None
    lost: bool = False
    """The newest attempt was ended by a reboot."""
    earlier_boot: bool = False
    """The newest attempt was made before the node's last boot, however it ended."""
    health: Health = UNKNOWN
    pod_restarts: int = 0
    """How often a rule RestartAllContainers has made the pod begin anew (KEP-5532)."""

    @property
    def superseded(self) -> bool:
        """Whether the newest attempt is from before the pod began anew."""
        if not self.pod_restarts or self.current is None:
            return False
        return container_labels.pod_restarts_of(self.current.labels) < self.pod_restarts

    @property
    def rule_action(self) -> str:
        """The action of the first restart rule that its exit code matches (KEP-5307); "" for none."""
        for rule in self.container.restart_policy_rules if self.exited else ():
            codes = rule.exit_codes
            if (
                self.current
                and codes
                and (self.current.exit_code in codes.values) is (codes.operator == "In")
            ):
                return rule.action
        return ""

    @property
    def name(self) -> str:
        """The container's name in the pod."""
        return self.container.name

    @property
    def running(self) -> bool:
        """Whether its process runs."""
        return self.current is not None and self.current.phase in (
            ContainerPhase.RUNNING,
            ContainerPhase.PAUSED,
        )

    @property
    def exited(self) -> bool:
        """Whether the newest attempt has ended."""
        return self.current is not None and self.current.phase is ContainerPhase.EXITED

    @property
    def begun(self) -> bool:
        """Whether it was made since the pod last started from the beginning, as it does with the node's boot."""
        return self.current is not None and not self.earlier_boot and not self.superseded

    @property
    def initialized(self) -> bool:
        """Whether what comes after this init container or sidecar may start."""
        return self.started if self.role is ContainerRole.SIDECAR else self.succeeded and self.begun

    @property
    def succeeded(self) -> bool:
        """Whether the newest attempt ended with 0."""
        return self.current is not None and self.exited and self.current.exit_code == 0

    @property
    def started(self) -> bool:
        """Whether it runs and its startup probe (if any) has succeeded."""
        return self.running and (self.container.startup_probe is None or self.health.started is True)

    @property
    def ready(self) -> bool:
        """Whether it is started and its readiness probe (if any) says so."""
        return self.started and (self.container.readiness_probe is None or self.health.ready is True)


def container_views(
    pod: core_v1.Pod, observed: ObservedPod, memory: WorkerState
) -> tuple[ContainerView, ...]:
    """Return a view of each init container, container and ephemeral container, in the spec's order."""
    by_name: dict[str, list[ContainerInfo]] = {}
    for info in observed.containers:
        by_name.setdefault(info.labels.get(container_labels.CONTAINER_NAME, ""), []).append(info)
    known = {status.name: status for status in _statuses(pod)}
    rows = [
        (c, ContainerRole.SIDECAR if is_sidecar(c) else ContainerRole.INIT) for c in pod.spec.init_containers
    ]
    rows += [(c, ContainerRole.MAIN) for c in pod.spec.containers]
    rows += [(c, ContainerRole.VISITOR) for c in ephemeral_containers(pod)]
    views = tuple(
        _view(container, role, by_name.get(container.name, ()), known.get(container.name), observed, memory)
        for container, role in rows
    )
    if not restarts_all_containers(pod.spec):
        return views
    count = _pod_restarts(views, memory)
    return tuple(
        row if row.role is ContainerRole.VISITOR else replace(row, pod_restarts=count) for row in views
    )


def _pod_restarts(rows: Sequence[ContainerView], memory: WorkerState) -> int:
    """Count the restarts of the whole pod from its containers' labels, so that the next agent finishes one."""
    counts = {row.name: container_labels.pod_restarts_of(row.current.labels) for row in rows if row.current}
    count = max(counts.values(), default=0)
    sources = {
        row.role for row in rows if row.rule_action == "RestartAllContainers" and counts[row.name] == count
    }
    # The kubelet starts all containers before it looks at any again.
    starting = sources == {ContainerRole.MAIN} and any(
        row.role is ContainerRole.MAIN and not (row.running or row.exited or row.name in memory.failures)
        for row in rows
    )
    return count + 1 if sources and not starting else count


def _statuses(pod: core_v1.Pod) -> tuple[core_v1.ContainerStatus, ...]:
    status = pod.status
    return (*status.init_container_statuses, *status.container_statuses, *status.ephemeral_container_statuses)


def _view(
    container: core_v1.Container,
    role: ContainerRole,
    infos: Sequence[ContainerInfo],
    reported: core_v1.ContainerStatus | None,
    observed: ObservedPod,
    memory: WorkerState,
) -> ContainerView:
    ordered = sorted(infos, key=lambda info: container_labels.attempt_of(info.labels), reverse=True)
    attempt = max(
        container_labels.attempt_of(ordered[0].labels) if ordered else -1,
        memory.attempts.get(container.name, -1),
    )
    if not ordered and reported is not None and (reported.container_id or reported.restart_count):
        attempt = max(attempt, reported.restart_count)
    view = ContainerView(
        container=container,
        role=role,
        previous=_ended(ordered[1]) if len(ordered) > 1 else None,
        older=tuple(ordered[2:]),
        next_attempt=attempt + 1,
    )
    if not ordered:
        return view
    current = ordered[0]
    error = memory.start_errors.get(current.id)
    if error is not None and current.phase is not ContainerPhase.RUNNING:
        current = replace(
            current,
            phase=ContainerPhase.EXITED,
            exit_code=START_ERROR_EXIT,
            finished_at=error.at,
            error=error.message,
        )
        return replace(view, current=current, start_error=error)
    earlier_boot = current.labels.get(container_labels.BOOT_ID, observed.boot_id) != observed.boot_id
    lost = earlier_boot and _is_lost(current)
    if lost:
        current = _lost(current, pod_seen=_last_seen(reported))
    health = memory.health.get(current.id, UNKNOWN)
    return replace(view, current=current, lost=lost, earlier_boot=earlier_boot, health=health)


def _is_lost(info: ContainerInfo) -> bool:
    """Tell whether a reboot ended it: the runtime then shows it as never started, or as ended at no time (podman 5)."""
    unfinished = info.phase is ContainerPhase.EXITED and not info.finished_at
    return unfinished or info.phase in (ContainerPhase.CREATED, ContainerPhase.UNKNOWN)


def _lost(info: ContainerInfo, *, pod_seen: float) -> ContainerInfo:
    ended = info.finished_at or pod_seen or info.created_at
    return replace(info, phase=ContainerPhase.EXITED, exit_code=LOST_EXIT, finished_at=ended)


def _last_seen(reported: core_v1.ContainerStatus | None) -> float:
    state = reported.state if reported else None
    return parse_time(state.running.started_at) if state and state.running else 0.0


def _ended(info: ContainerInfo) -> ContainerInfo:
    """An attempt that was followed by another has ended, whatever the runtime still says of it."""
    return (
        info
        if info.phase is ContainerPhase.EXITED
        else replace(info, phase=ContainerPhase.EXITED, exit_code=info.exit_code or LOST_EXIT)
    )


@dataclass(frozen=True, slots=True)
class PodSnapshot:
    """All inputs of a plan for one pod."""

    pod: core_v1.Pod
    rows: tuple[ContainerView, ...]
    observed: ObservedPod
    memory: WorkerState
    now: float
    """Seconds since the epoch."""

    @property
    def ending(self) -> bool:
        """Whether the pod is to go."""
        return self.memory.removed or bool(self.pod.metadata.deletion_timestamp)

    @property
    def policy(self) -> str:
        """The pod's restartPolicy."""
        return self.pod.spec.restart_policy or "Always"

    def of(self, *roles: ContainerRole) -> list[ContainerView]:
        """Return the containers of some roles, in order."""
        return [row for row in self.rows if row.role in roles]

    def restarts(self, row: ContainerView) -> bool:
        """Tell whether an ended container is to run again (as long as the pod itself is to)."""
        assert row.current is not None
        done_before_boot = row.role is ContainerRole.INIT and row.succeeded and row.earlier_boot
        if row.role is ContainerRole.SIDECAR or done_before_boot or row.superseded:
            return True
        if row.role is ContainerRole.VISITOR:
            return False
        if row.rule_action:
            return row.rule_action == "Restart"
        policy = row.container.restart_policy or self.policy
        if policy == "Never":
            return False
        if row.current.id in self.memory.replace:
            return True
        return row.current.exit_code != 0 or (policy == "Always" and row.role is ContainerRole.MAIN)


def pod_snapshot(pod: core_v1.Pod, observed: ObservedPod, memory: WorkerState, now: float) -> PodSnapshot:
    """Put together what there is to look at."""
    return PodSnapshot(pod, container_views(pod, observed, memory), observed, memory, now)

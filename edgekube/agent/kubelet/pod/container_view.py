"""Combines each container's spec with its runtime state, to decide a pod's next steps."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_spec import ephemeral_containers, is_sidecar
from edgekube.agent.kubelet.pod.state import Failure, ObservedPod, WorkerState
from edgekube.agent.kubelet.probes.state import UNKNOWN, Health
from edgekube.api.edge.pod_config import CONFIG_ANNOTATION
from edgekube.api.helpers.node_features import restarts_all_containers
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase
from edgekube.lib.clock import parse_time

REBOOT_EXIT_CODE = 137
"""The exit code of a container that a reboot terminated, as in the kubelet's ContainerStatusUnknown."""
START_ERROR_EXIT_CODE = 128


class ContainerRole(Enum):
    """The role of a container in its pod."""

    INIT = "init"
    SIDECAR = "sidecar"
    MAIN = "main"
    EPHEMERAL = "visitor"
    """An ephemeral container, which starts as soon as possible and never restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerView:
    """One container's spec, its two most recent runs, and the pod worker's state for it."""

    container: core_v1.Container
    role: ContainerRole
    current: ContainerInfo | None = None
    previous: ContainerInfo | None = None
    older: tuple[ContainerInfo, ...] = ()
    """Older attempts, which are no longer needed."""
    next_attempt: int = 0
    start_error: Failure | None = None
    lost: bool = False
    """Whether a reboot terminated the newest attempt."""
    earlier_boot: bool = False
    """Whether the newest attempt was created before the node's last boot, regardless of how it exited."""
    health: Health = UNKNOWN
    pod_restarts: int = 0
    """The number of times that a new configuration or a RestartAllContainers rule has restarted the pod."""

    @property
    def superseded(self) -> bool:
        """Whether the container's most recent run was created before the whole pod last restarted."""
        if not self.pod_restarts or self.current is None:
            return False
        return container_labels.pod_restarts_of(self.current.labels) < self.pod_restarts

    @property
    def rule_action(self) -> str:
        """The action of the first restart rule that matches the exit code (KEP-5307), or "" if none does."""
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
        """Whether the container is running or paused."""
        return self.current is not None and self.current.phase in (
            ContainerPhase.RUNNING,
            ContainerPhase.PAUSED,
        )

    @property
    def exited(self) -> bool:
        """Whether the container's most recent run has exited."""
        return self.current is not None and self.current.phase is ContainerPhase.EXITED

    @property
    def created_in_current_run(self) -> bool:
        """Whether the container was created since the last node boot and the last whole-pod restart."""
        return self.current is not None and not self.earlier_boot and not self.superseded

    @property
    def initialized(self) -> bool:
        """Whether the containers that follow this init container or sidecar may start."""
        return (
            self.started
            if self.role is ContainerRole.SIDECAR
            else self.succeeded and self.created_in_current_run
        )

    @property
    def succeeded(self) -> bool:
        """Whether the container's most recent run exited with code 0."""
        return self.current is not None and self.exited and self.current.exit_code == 0

    @property
    def started(self) -> bool:
        """Whether the container is running and its startup probe, if any, has succeeded."""
        return self.running and (self.container.startup_probe is None or self.health.started is True)

    @property
    def ready(self) -> bool:
        """Whether the container has started and its readiness probe, if any, succeeds."""
        return self.started and (self.container.readiness_probe is None or self.health.ready is True)


def container_views(
    pod: core_v1.Pod, observed: ObservedPod, worker_state: WorkerState
) -> tuple[ContainerView, ...]:
    """Return the spec and runtime state of each container of a pod, in spec order.

    Init, regular and ephemeral containers are included.

    Args:
        observed: The observed state of the pod's containers.
        worker_state: The pod worker's in-memory state, such as recent failures and restarts.
    """
    by_name: dict[str, list[ContainerInfo]] = {}
    for info in observed.containers:
        by_name.setdefault(info.labels.get(container_labels.CONTAINER_NAME, ""), []).append(info)
    reported_statuses = {status.name: status for status in _statuses(pod)}
    containers_with_roles = [
        (c, ContainerRole.SIDECAR if is_sidecar(c) else ContainerRole.INIT) for c in pod.spec.init_containers
    ]
    containers_with_roles += [(c, ContainerRole.MAIN) for c in pod.spec.containers]
    containers_with_roles += [(c, ContainerRole.EPHEMERAL) for c in ephemeral_containers(pod)]
    views = tuple(
        _view(
            container,
            role,
            by_name.get(container.name, ()),
            reported_statuses.get(container.name),
            observed,
            worker_state,
        )
        for container, role in containers_with_roles
    )
    has_versions = CONFIG_ANNOTATION in pod.metadata.annotations or observed.volume_epochs
    if not (restarts_all_containers(pod.spec) or has_versions):
        return views
    count = _pod_restarts(pod, views, worker_state=worker_state, volume_epochs=observed.volume_epochs)
    return tuple(
        view if view.role is ContainerRole.EPHEMERAL else replace(view, pod_restarts=count) for view in views
    )


def _pod_restarts(
    pod: core_v1.Pod, views: Sequence[ContainerView], *, worker_state: WorkerState, volume_epochs: str
) -> int:
    """Return how many times the whole pod has restarted, based on its container labels.

    The labels let the agent finish a pod restart that was interrupted by the agent's own restart.
    """
    counts = {
        view.name: container_labels.pod_restarts_of(view.current.labels) for view in views if view.current
    }
    count = max(counts.values(), default=0)
    regular = [view for view in views if view.role is not ContainerRole.EPHEMERAL]
    newest = [view.current.labels for view in regular if view.current and counts[view.name] == count]
    # The pod was stopped for a replacement of its data, which the init containers must prepare again.
    has_new_data = not any(view.running for view in regular) and any(
        labels.get(container_labels.VOLUME_EPOCHS, "") != volume_epochs for labels in newest
    )
    if has_new_data or any(container_labels.has_other_config(labels, pod) for labels in newest):
        return count + 1
    sources = {
        view.role
        for view in views
        if view.rule_action == "RestartAllContainers" and counts[view.name] == count
    }
    # The kubelet starts all containers before it checks any of them again.
    starting = sources == {ContainerRole.MAIN} and any(
        view.role is ContainerRole.MAIN
        and not (view.running or view.exited or view.name in worker_state.failures)
        for view in views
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
    worker_state: WorkerState,
) -> ContainerView:
    ordered = sorted(infos, key=lambda info: container_labels.attempt_of(info.labels), reverse=True)
    attempt = max(
        container_labels.attempt_of(ordered[0].labels) if ordered else -1,
        worker_state.attempts.get(container.name, -1),
    )
    if not ordered and reported is not None and (reported.container_id or reported.restart_count):
        attempt = max(attempt, reported.restart_count)
    view = ContainerView(
        container=container,
        role=role,
        previous=_as_exited(ordered[1], worker_state.start_errors.get(ordered[1].id))
        if len(ordered) > 1
        else None,
        older=tuple(ordered[2:]),
        next_attempt=attempt + 1,
    )
    if not ordered:
        return view
    current = ordered[0]
    error = worker_state.start_errors.get(current.id)
    if error is not None and current.phase is not ContainerPhase.RUNNING:
        return replace(view, current=_as_exited(current, error), start_error=error)
    earlier_boot = current.labels.get(container_labels.BOOT_ID, observed.boot_id) != observed.boot_id
    lost = earlier_boot and _is_lost(current)
    if lost:
        current = _as_terminated_by_reboot(current, last_seen_at=_last_seen(reported))
    health = worker_state.health.get(current.id, UNKNOWN)
    return replace(view, current=current, lost=lost, earlier_boot=earlier_boot, health=health)


def _is_lost(info: ContainerInfo) -> bool:
    """Return whether a reboot terminated the container.

    After a reboot, the runtime reports such a container as never started, or (Podman 5) as exited with no
    finish time.
    """
    unfinished = info.phase is ContainerPhase.EXITED and not info.finished_at
    return unfinished or info.phase in (ContainerPhase.CREATED, ContainerPhase.UNKNOWN)


def _as_terminated_by_reboot(info: ContainerInfo, *, last_seen_at: float) -> ContainerInfo:
    ended = info.finished_at or last_seen_at or info.created_at
    return replace(info, phase=ContainerPhase.EXITED, exit_code=REBOOT_EXIT_CODE, finished_at=ended)


def _last_seen(reported: core_v1.ContainerStatus | None) -> float:
    state = reported.state if reported else None
    return parse_time(state.running.started_at) if state and state.running else 0.0


def _as_exited(info: ContainerInfo, start_error: Failure | None) -> ContainerInfo:
    """Mark a run that could not start, or that a newer run has followed, as exited.

    The runtime may still report such a run as created.
    """
    if start_error is not None:
        return replace(
            info,
            phase=ContainerPhase.EXITED,
            exit_code=START_ERROR_EXIT_CODE,
            finished_at=start_error.at,
            error=start_error.message,
        )
    return (
        info
        if info.phase is ContainerPhase.EXITED
        else replace(info, phase=ContainerPhase.EXITED, exit_code=info.exit_code or REBOOT_EXIT_CODE)
    )


@dataclass(frozen=True, slots=True)
class PodSnapshot:
    """All inputs that are needed to decide the next steps for one pod."""

    pod: core_v1.Pod
    views: tuple[ContainerView, ...]
    observed: ObservedPod
    worker_state: WorkerState
    now: float
    """The current time, in seconds since the epoch."""

    @property
    def is_deleting(self) -> bool:
        """Whether the pod is being deleted."""
        return self.worker_state.removed or bool(self.pod.metadata.deletion_timestamp)

    @property
    def policy(self) -> str:
        """The pod's restartPolicy."""
        return self.pod.spec.restart_policy or "Always"

    def of(self, *roles: ContainerRole) -> list[ContainerView]:
        """Return the pod's containers that have one of the given roles, in spec order.

        The roles are init, sidecar, main and ephemeral.
        """
        return [view for view in self.views if view.role in roles]

    def restarts(self, view: ContainerView) -> bool:
        """Return whether an exited container should restart, assuming that the pod keeps running."""
        assert view.current is not None
        done_before_boot = view.role is ContainerRole.INIT and view.succeeded and view.earlier_boot
        if view.role is ContainerRole.SIDECAR or done_before_boot or view.superseded:
            return True
        if view.role is ContainerRole.EPHEMERAL:
            return False
        if view.rule_action:
            return view.rule_action == "Restart"
        policy = view.container.restart_policy or self.policy
        if policy == "Never":
            return False
        if view.current.id in self.worker_state.replace:
            return True
        return view.current.exit_code != 0 or (policy == "Always" and view.role is ContainerRole.MAIN)


def pod_snapshot(
    pod: core_v1.Pod, observed: ObservedPod, worker_state: WorkerState, now: float
) -> PodSnapshot:
    """Collect the inputs that are needed to decide the next steps for one pod.

    Args:
        now: The current time, in seconds since the epoch.
    """
    return PodSnapshot(pod, container_views(pod, observed, worker_state), observed, worker_state, now)

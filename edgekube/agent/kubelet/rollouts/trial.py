"""Measures how a pod's new version behaves during its trial."""

from collections.abc import Sequence

from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME, IMAGE, attempt_of, has_other_config
from edgekube.agent.kubelet.common.pod_spec import all_containers
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.rollouts.plan import Trial
from edgekube.api.edge.pod_readiness import WAITING_FOR_DATA
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase

MAX_CAUSE_LENGTH = 400


def newest_containers(infos: Sequence[ContainerInfo]) -> dict[str, ContainerInfo]:
    """Return the most recent run of each container, by container name."""
    ordered = sorted(infos, key=lambda info: attempt_of(info.labels))
    return {info.labels.get(CONTAINER_NAME, ""): info for info in ordered}


def outdated_containers(pod: core_v1.Pod, infos: Sequence[ContainerInfo]) -> list[ContainerInfo]:
    """Return the most recent runs whose image or configuration differs from that of the pod."""
    newest = newest_containers(infos)
    return [
        info
        for container in all_containers(pod)
        if (info := newest.get(container.name))
        and (info.labels.get(IMAGE) != container.image or has_other_config(info.labels, pod))
    ]


def unready_cause(status: core_v1.PodStatus | None) -> str:
    """Return a sentence that explains why a pod is not ready, or "" if its containers do not show why."""
    containers = (*status.init_container_statuses, *status.container_statuses) if status else ()
    for container in containers:
        if container.ready or container.state is None:
            continue
        waiting = container.state.waiting
        ended = container.state.terminated or (container.last_state and container.last_state.terminated)
        if waiting and waiting.message and waiting.reason != "CrashLoopBackOff":
            return f"Container {container.name} cannot start: {waiting.message}"[:MAX_CAUSE_LENGTH]
        if ended and ended.exit_code and ended.message.strip():
            return f"Container {container.name} failed: {' '.join(ended.message.split())}"[:MAX_CAUSE_LENGTH]
        if ended and (ended.exit_code or not container.state.running):
            return f"Container {container.name} exited with code {ended.exit_code} ({ended.reason})."
        if container.state.running:
            return f"Container {container.name} is running, but it is not ready."
    return ""


class TrialMeter:
    """Measures one trial from the moment at which the new version may start.

    The measurements are not saved. After an agent restart, the trial therefore has its full time again.
    """

    def __init__(self) -> None:
        self._started_at: float | None = None
        self._attempts_at_start: dict[str, int] = {}
        self._ready_since = 0.0
        self._ready_containers: frozenset[str] = frozenset()

    def reset(self) -> None:
        """Begin the measurement again at the next call of `measure`."""
        self._started_at = None
        self._ready_containers = frozenset()

    def measure(
        self, worker: PodWorker, pod: core_v1.Pod, *, infos: Sequence[ContainerInfo], now: float
    ) -> Trial:
        """Return the state of the trial. Call this after every change of the pod's status.

        No time passes while the pod is suspended or waits for the data of a volume, or while a container of
        the old version is still stopping.

        Args:
            pod: The new version of the pod.
            infos: The pod's containers.
            now: The time on the monotonic clock.
        """
        outdated = outdated_containers(pod, infos)
        failure = worker.state.sandbox
        is_held = worker.suspensions or (failure is not None and failure.cause == WAITING_FOR_DATA)
        if is_held or any(info.phase is ContainerPhase.RUNNING for info in outdated):
            self.reset()
            return Trial()
        attempts = {name: attempt_of(info.labels) for name, info in newest_containers(infos).items()}
        if self._started_at is None:
            self._started_at = now
            self._attempts_at_start = attempts
        ready_containers = _ready_containers(worker, infos)
        if ready_containers != self._ready_containers:
            self._ready_containers = ready_containers
            self._ready_since = now
        # The first run of a container in this trial is not a restart.
        restarts = (count - self._attempts_at_start.get(name, -1) - 1 for name, count in attempts.items())
        return Trial(
            seconds=now - self._started_at,
            ready_seconds=now - self._ready_since if ready_containers else None,
            restarts=max((0, *restarts)),
        )


def _ready_containers(worker: PodWorker, infos: Sequence[ContainerInfo]) -> frozenset[str]:
    """Return the IDs of a ready pod's running containers, or an empty set if the pod is not ready.

    The pod's status may still describe containers that have stopped, for example after a reboot.
    """
    status = worker.state.status
    if status is None or not worker.ready:
        return frozenset()
    sidecars = (each for each in status.init_container_statuses if each.state and each.state.running)
    ids = frozenset(each.container_id.partition("://")[2] for each in (*status.container_statuses, *sidecars))
    running = {info.id for info in infos if info.phase is ContainerPhase.RUNNING}
    return ids if ids <= running else frozenset()

"""Collects the current state of one pod, from which its worker decides the next steps."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import container_named
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.allocation import FreeResources, requested_resources
from edgekube.agent.kubelet.pod.pod_devices import PodDevices
from edgekube.agent.kubelet.pod.state import ObservedPod, WorkerState
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.api.types import core_v1
from edgekube.client.control.recorded_times import STEP_SECONDS, RecordedTimes
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase
from edgekube.lib.clock import parse_time

MAX_FILE_BYTES = 4096
LOG_LINES = 80
LOG_BYTES = 2048
ERROR_LINES = 5
SYSTEM_ERRORS = (
    "Permission denied",
    "Operation not permitted",
    "Read-only file system",
    "No space left on device",
    "Address already in use",
)
"""The texts of errno(3) that point to the pod's spec or to the node, rather than to the app."""
FIRST_SIGNAL_CODE = 128


class PodObserver:
    """Reads the current state of one pod.

    `free_resources` takes a pod UID and returns the node resources that are available to that pod.
    `has_conflict` returns whether another pod must stop before a pod may start.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        worker_state: WorkerState,
        *,
        containers: ContainerCache,
        times: RecordedTimes,
        network: NetworkState,
        devices: PodDevices,
        free_resources: Callable[[str], FreeResources],
        has_conflict: Callable[[core_v1.Pod], bool],
        volume_epochs: Callable[[core_v1.Pod], str],
        pods_dir: Path,
        boot_id: str,
    ) -> None:
        self._worker_state = worker_state
        self._containers = containers
        self._times = times
        self._network = network
        self._devices = devices
        self._free_resources = free_resources
        self._has_conflict = has_conflict
        self._volume_epochs = volume_epochs
        self._pods_dir = pods_dir
        self._boot_id = boot_id
        self._clock_offset = times.offset()

    def containers_of(self, pod: core_v1.Pod) -> tuple[ContainerInfo, ...]:
        """Return the pod's containers as the runtime last reported them."""
        return tuple(self._containers.of_pod(pod.metadata.uid))

    def observe(self, pod: core_v1.Pod) -> ObservedPod:
        """Return the observed state of the pod, from which the worker decides its next steps.

        This also records new termination messages and wall clock changes in the worker's state.
        """
        uid = pod.metadata.uid
        if abs(step := self._times.offset() - self._clock_offset) > STEP_SECONDS:
            self._worker_state.shift_times(step)
        self._clock_offset += step
        infos = tuple(with_adjusted_times(info, self._times) for info in self._containers.of_pod(uid))
        start_time = pod.status.start_time or (
            self._worker_state.status.start_time if self._worker_state.status else ""
        )
        folder = PodFolder.of(self._pods_dir, pod)
        for info in infos:
            if info.phase is ContainerPhase.EXITED and info.id not in self._worker_state.messages:
                container = container_named(pod, info.labels.get(CONTAINER_NAME, ""))
                text = termination_message(folder, container, info) if container else ""
                self._worker_state.messages[info.id] = text
                if container and (error := system_error(folder, container, info)):
                    self._worker_state.system_errors[info.id] = error
        return ObservedPod(
            containers=infos,
            node_ip=self._network.node_ip,
            other_ip=self._network.other_ip,
            boot_id=self._boot_id,
            network_ready=self._network.pod_network is not None,
            has_conflict=self._has_conflict(pod),
            volume_epochs=self._volume_epochs(pod),
            start_time=self._times.place(parse_time(start_time)) if start_time else None,
            free_resources=self._resources_for_resize(pod),
            device_health=self._devices.health(pod),
        )

    def _resources_for_resize(self, pod: core_v1.Pod) -> FreeResources | None:
        """Return the node resources that are available for resizing the pod.

        Return None if the pod has no pending resize.
        """
        if requested_resources(pod) == self._worker_state.granted:
            return None
        return self._free_resources(pod.metadata.uid)


def with_adjusted_times(info: ContainerInfo, times: RecordedTimes) -> ContainerInfo:
    """Return the container with its timestamps adjusted for changes of the wall clock."""
    started_at, finished_at = (
        times.past(timestamp) if timestamp else timestamp for timestamp in (info.started_at, info.finished_at)
    )
    if (started_at, finished_at) == (info.started_at, info.finished_at):
        return info
    return replace(info, started_at=started_at, finished_at=finished_at)


def termination_message(folder: PodFolder, container: core_v1.Container, info: ContainerInfo) -> str:
    """Return a container's termination message (at most 4 KiB), or "" if there is none.

    Args:
        folder: The pod's directory on the node.
        info: The runtime's state of the exited container.
    """
    attempt = container_labels.attempt_of(info.labels)
    try:
        with folder.termination(container.name, attempt).open("rb") as file:
            text = file.read(MAX_FILE_BYTES).decode(errors="replace")
    except OSError:
        text = ""
    if not text and info.exit_code != 0 and container.termination_message_policy == "FallbackToLogsOnError":
        from edgekube.agent.kubelet.log.container_log import tail_text  # noqa: PLC0415 - rarely needed

        text = tail_text(folder.log(container.name, attempt), lines=LOG_LINES, limit=LOG_BYTES)
    return text


def system_error(folder: PodFolder, container: core_v1.Container, info: ContainerInfo) -> str:
    """Return the member of SYSTEM_ERRORS that a crashed container has printed in its last lines, or "".

    The output itself is not reported, because it may contain secrets, which would reach alert services.
    """
    attempt = container_labels.attempt_of(info.labels)
    # Only a crash loop is reported with this error, so the first run needs none.
    if not (attempt and 0 < info.exit_code < FIRST_SIGNAL_CODE):
        return ""
    from edgekube.agent.kubelet.log.container_log import tail_text  # noqa: PLC0415 - rarely needed

    try:
        text = tail_text(folder.log(container.name, attempt), lines=ERROR_LINES, limit=LOG_BYTES).lower()
    except OSError:
        return ""
    return next((each for each in SYSTEM_ERRORS if each.lower() in text), "")

"""Collects the facts about one pod that its plan is based on."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from edgekube.api.types import core_v1
from edgekube.control.recorded_times import STEP_SECONDS, RecordedTimes
from edgekube.lib.clock import parse_time
from edgekube.node.common.container_labels import CONTAINER_NAME
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.common.pod_spec import container_named
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.pod.allocation import FreeResources, requested_resources
from edgekube.node.pod.pod_devices import PodDevices
from edgekube.node.pod.state import ObservedPod, WorkerState
from edgekube.node.pod.termination_message import termination_message
from edgekube.node.status.network_state import NetworkState
from edgekube.runtime.base import ContainerInfo, ContainerPhase


class PodObserver:
    """Reads the current state of one pod. `free_resources(uid)` returns what the node has left for that pod."""

    def __init__(
        self,
        memory: WorkerState,
        *,
        containers: ContainerCache,
        times: RecordedTimes,
        network: NetworkState,
        devices: PodDevices,
        free_resources: Callable[[str], FreeResources],
        pods_dir: Path,
        boot_id: str,
    ) -> None:
        self._memory = memory
        self._containers = containers
        self._times = times
        self._network = network
        self._devices = devices
        self._free_resources = free_resources
        self._pods_dir = pods_dir
        self._boot_id = boot_id
        self._clock_offset = times.offset()

    def containers_of(self, pod: core_v1.Pod) -> tuple[ContainerInfo, ...]:
        """Return the pod's containers as the runtime last reported them."""
        return tuple(self._containers.of_pod(pod.metadata.uid))

    def observe(self, pod: core_v1.Pod) -> ObservedPod:
        """Return the input for `plan`. Also store new termination messages and clock steps in the worker's state."""
        uid = pod.metadata.uid
        if abs(step := self._times.offset() - self._clock_offset) > STEP_SECONDS:
            self._memory.clock_set(step)
        self._clock_offset += step
        infos = tuple(placed(info, self._times) for info in self._containers.of_pod(uid))
        known = pod.status.start_time or (self._memory.status.start_time if self._memory.status else "")
        folder = PodFolder.of(self._pods_dir, pod)
        for info in infos:
            if info.phase is ContainerPhase.EXITED and info.id not in self._memory.messages:
                container = container_named(pod, info.labels.get(CONTAINER_NAME, ""))
                text = termination_message(folder, container, info) if container else ""
                self._memory.messages[info.id] = text
        return ObservedPod(
            containers=infos,
            node_ip=self._network.node_ip,
            other_ip=self._network.other_ip,
            boot_id=self._boot_id,
            network_ready=self._network.pod_network is not None,
            begun_at=self._times.place(parse_time(known)) if known else None,
            room=self._room(pod),
            device_health=self._devices.health(pod),
        )

    def _room(self, pod: core_v1.Pod) -> FreeResources | None:
        """Return what the node has for this pod; only looked at while it asks for something else than it has."""
        if requested_resources(pod) == self._memory.granted:
            return None
        return self._free_resources(pod.metadata.uid)


def placed(info: ContainerInfo, times: RecordedTimes) -> ContainerInfo:
    """Return a container with its times as the clock is set now."""
    begun, ended = (times.past(told) if told else told for told in (info.started_at, info.finished_at))
    if (begun, ended) == (info.started_at, info.finished_at):
        return info
    return replace(info, started_at=begun, finished_at=ended)

"""Admits or rejects pods that have not started yet, once for each."""

import asyncio
from collections.abc import Callable, Iterator, Mapping

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.node.admission.checks import (
    AFFINITY,
    OUT_OF,
    REJECTED,
    NodeSnapshot,
    Requests,
    admitted_pods,
    check_admission,
)
from edgekube.node.admission.preemption import PREEMPTED, make_room
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_priority import is_critical
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.devices.manager import DeviceManager
from edgekube.node.pod.allocation import with_granted_resources
from edgekube.node.pod.state import TerminationReason
from edgekube.node.pod.worker import PodWorker
from edgekube.node.status.allocatable import NodeResources
from edgekube.node.status.node_status import NodeStatusLoop

LABELS_LATE = 5.0
LABELS_LOOK = 0.5
"""Seconds a label may come later than the pod that wants it, and between two looks."""


class PodAdmission:
    """Admission of pods; `pressure(pod)` returns why a pod is rejected because of node pressure."""

    def __init__(
        self,
        *,
        config: KubeletConfig,
        status: NodeStatusLoop,
        resources: NodeResources,
        devices: DeviceManager,
        pods: ObjectCache[core_v1.Pod],
        containers: ContainerCache,
        workers: Mapping[str, PodWorker],
        pressure: Callable[[core_v1.Pod], TerminationReason | None],
        events: EventRecorder,
    ) -> None:
        self._config = config
        self._status = status
        self._resources = resources
        self._devices = devices
        self._pods = pods
        self._containers = containers
        self._workers = workers
        self._pressure = pressure
        self._events = events
        self._requests = Requests()
        self._closed: TerminationReason | None = None

    def close(self, reason: TerminationReason) -> None:
        """Reject all new pods from now on, with the given reason."""
        self._closed = reason

    def admit(self, worker: PodWorker) -> bool:
        """Reject a pod that cannot run here; return False while that cannot be decided."""
        pod = worker.pod
        begun = worker.memory.status is not None or bool(self._containers.of_pod(pod.metadata.uid))
        if begun or pod.metadata.deletion_timestamp or pod.status.phase in TERMINAL_PHASES:
            return True
        termination = self._closed or self._pressure(pod) or self._refusal(pod)
        if termination is not None and termination.reason == AFFINITY:
            return False
        if termination is not None and termination.reason.startswith(OUT_OF) and is_critical(pod):
            termination = self._preempt(pod)
        if termination is not None:
            self._refuse(worker, termination)
        return True

    async def admit_late(self, worker: PodWorker) -> None:
        """Give the node's own new labels a moment: they come another way than the pod that wants them."""
        termination: TerminationReason | None = None
        for _ in range(int(LABELS_LATE / LABELS_LOOK)):
            await asyncio.sleep(LABELS_LOOK)
            termination = self._refusal(worker.pod)
            if termination is None or not worker.active or worker.pod.metadata.deletion_timestamp:
                return
        if termination is not None:
            self._refuse(worker, termination)

    def forget(self, uid: str) -> None:
        """Remove a deleted pod."""
        self._requests.forget(uid)

    def _preempt(self, pod: core_v1.Pod) -> TerminationReason | None:
        """End others for a critical pod; return why that does not help."""
        found = make_room(pod, self._place(pod))
        if isinstance(found, TerminationReason):
            return found
        for other in found:
            if (worker := self._workers.get(other.metadata.uid)) is not None:
                self._events.pod_event(worker.pod, PREEMPTED.reason, PREEMPTED.message, warning=True)
                worker.terminate(PREEMPTED)
        return self._refusal(pod)

    def _refusal(self, pod: core_v1.Pod) -> TerminationReason | None:
        return check_admission(pod, self._place(pod))

    def _place(self, pod: core_v1.Pod) -> NodeSnapshot:
        # A pod waits for a resource that has no devices, because the device plugin may still be starting.
        devices = {name: count for name, count in self._devices.allocatable().items() if count != "0"}
        return NodeSnapshot(
            name=self._config.node_name,
            labels=self._status.labels(),
            taints=self._status.taints(),
            unsafe_sysctls=self._config.unsafe_sysctls,
            allocatable=self._resources.allocatable() | devices,
            pods=admitted_pods(self._begun(), pod.metadata.uid),
            requests=self._requests,
        )

    def _begun(self) -> Iterator[core_v1.Pod]:
        """Yield the pods that have room here: admitted, or running since before we were started."""
        for worker in self._workers.values():
            if worker.active and worker.memory.termination is None:
                yield with_granted_resources(worker.pod, worker.memory.granted)
        for pod in self._pods:
            if pod.metadata.uid not in self._workers and self._containers.of_pod(pod.metadata.uid):
                yield pod

    def _refuse(self, worker: PodWorker, termination: TerminationReason) -> None:
        words = termination.message.removeprefix(REJECTED)
        self._events.pod_event(worker.pod, termination.reason, words, warning=True)
        worker.terminate(termination)

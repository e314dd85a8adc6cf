"""Admits or rejects pods that have not started yet, once for each."""

import asyncio
from collections.abc import Callable, Iterator, Mapping

from edgekube.api.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.node.admission import (
    AFFINITY,
    OUT_OF,
    REJECTED,
    NodeSnapshot,
    Requests,
    admitted_pods,
    check_admission,
)
from edgekube.node.eviction.rank import is_critical
from edgekube.node.kubelet_context import KubeletContext
from edgekube.node.pod.allocation import with_granted_resources
from edgekube.node.pod.state import TerminationReason
from edgekube.node.pod.worker import PodWorker
from edgekube.node.preemption import PREEMPTED, make_room
from edgekube.node.status import NodeStatusLoop

LABELS_LATE, LABELS_LOOK = 5.0, 0.5
"""Seconds a label may come later than the pod that wants it, and between two looks."""


class PodAdmission:
    """Admission of pods; `pressure(pod)` returns why a pod is rejected because of node pressure."""

    def __init__(
        self, context: KubeletContext, status: NodeStatusLoop, workers: Mapping[str, PodWorker],
        pressure: Callable[[core_v1.Pod], TerminationReason | None],
    ) -> None:  # fmt: skip
        self._context, self._status, self._workers, self._pressure = context, status, workers, pressure
        self._requests = Requests()
        self.closed: TerminationReason | None = None
        """Why nobody at all may begin any more."""

    def admit(self, worker: PodWorker) -> bool:
        """Reject a pod that cannot run here; return False while that cannot be decided."""
        pod = worker.pod
        begun = worker.memory.status is not None or bool(self._context.containers.of_pod(pod.metadata.uid))
        if begun or pod.metadata.deletion_timestamp or pod.status.phase in TERMINAL_PHASES:
            return True
        termination = self.closed or self._pressure(pod) or self._refusal(pod)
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
                self._context.event(worker.pod, PREEMPTED.reason, PREEMPTED.message, warning=True)
                worker.terminate(PREEMPTED)
        return self._refusal(pod)

    def _refusal(self, pod: core_v1.Pod) -> TerminationReason | None:
        return check_admission(pod, self._place(pod))

    def _place(self, pod: core_v1.Pod) -> NodeSnapshot:
        status = self._status
        return NodeSnapshot(
            name=self._context.config.node_name, labels=status.labels(), taints=status.taints(),
            unsafe_sysctls=self._context.config.unsafe_sysctls,
            # For devices of which none is here, as while their plug-in starts, a pod waits.
            allocatable=status.allocatable() | {name: count for name, count in self._context.devices.allocatable().items() if count != "0"},
            pods=admitted_pods(self._begun(), pod.metadata.uid), requests=self._requests,
        )  # fmt: skip

    def _begun(self) -> Iterator[core_v1.Pod]:
        """Yield the pods that have room here: admitted, or running since before we were started."""
        for worker in self._workers.values():
            if worker.active and worker.memory.termination is None:
                yield with_granted_resources(worker.pod, worker.memory.granted)
        for pod in self._context.cache.pods:
            if pod.metadata.uid not in self._workers and self._context.containers.of_pod(pod.metadata.uid):
                yield pod

    def _refuse(self, worker: PodWorker, termination: TerminationReason) -> None:
        words = termination.message.removeprefix(REJECTED)
        self._context.event(worker.pod, termination.reason, words, warning=True)
        worker.terminate(termination)

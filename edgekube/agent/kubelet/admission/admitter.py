"""Admits or rejects each new pod once, before it starts."""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Mapping

from edgekube.agent.kubelet.admission.checks import (
    AFFINITY,
    OUT_OF,
    REJECTED,
    NodeSnapshot,
    Requests,
    admitted_pods,
    check_admission,
    rejection,
    without_replaced_pods,
)
from edgekube.agent.kubelet.admission.preemption import PREEMPTED, select_victims
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_priority import is_critical
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.pod.allocation import with_granted_resources
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.status.allocatable import NodeResources
from edgekube.agent.kubelet.status.node_status import NodeStatusLoop
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig

LABEL_WAIT_SECONDS = 5.0
"""The time to wait for a node label that arrives later than the pod that requires it."""
RESYNC_WAIT_SECONDS = 120.0
"""The time to wait for the end of a resync, which may remove the pods that are in a new pod's way."""
POLL_SECONDS = 0.5


class PodAdmission:
    """Decides whether new pods may run on this node.

    `pressure` takes a pod and returns why node pressure rejects it, or None.
    """

    def __init__(
        self,
        *,
        config: KubeletConfig,
        status: NodeStatusLoop,
        resources: NodeResources,
        devices: DeviceManager,
        cache: ClusterCache,
        containers: ContainerCache,
        workers: Mapping[str, PodWorker],
        pressure: Callable[[core_v1.Pod], TerminationReason | None],
        events: EventRecorder,
    ) -> None:
        self._config = config
        self._status = status
        self._resources = resources
        self._devices = devices
        self._cache = cache
        self._pods = cache.pods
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
        """Admit a pod, or reject it if it cannot run on this node.

        Returns:
            False if the decision is postponed because a node label or the deletion of another pod may still
            arrive.
        """
        pod = worker.pod
        has_started = worker.state.status is not None or bool(self._containers.of_pod(pod.metadata.uid))
        if has_started or pod.metadata.deletion_timestamp or pod.status.phase in TERMINAL_PHASES:
            return True
        if termination := self._closed or self._pressure(pod):
            self._reject(worker, termination)
        elif termination := self._check(pod):
            if termination.reason == AFFINITY or self._cache.is_resyncing:
                return False
            self._preempt_or_reject(worker, termination)
        return True

    async def admit_late(self, worker: PodWorker) -> None:
        """Wait briefly until a postponed pod fits, and reject it if it does not.

        The agent receives node labels and pods separately, so a pod can arrive before the labels that it
        requires. After an outage, it also arrives before the deletion of the pod that it replaces.
        """
        for count in itertools.count(1):
            await asyncio.sleep(POLL_SECONDS)
            termination = self._check(worker.pod)
            if termination is None or not worker.active or worker.pod.metadata.deletion_timestamp:
                return
            if count * POLL_SECONDS >= (
                RESYNC_WAIT_SECONDS if self._cache.is_resyncing else LABEL_WAIT_SECONDS
            ):
                self._preempt_or_reject(worker, termination)
                return

    def fits_beside_predecessor(self, pod: core_v1.Pod) -> bool:
        """Return whether a pod would be admitted even if the pod that it replaces kept running."""
        return check_admission(pod, self._node_snapshot(pod, counts_predecessor=True)) is None

    def forget(self, uid: str) -> None:
        """Remove the cached resource requests of a deleted pod."""
        self._requests.forget(uid)

    def _preempt_or_reject(self, worker: PodWorker, termination: TerminationReason) -> None:
        may_preempt = termination.reason.startswith(OUT_OF) and is_critical(worker.pod)
        if remaining := self._preempt(worker.pod) if may_preempt else termination:
            self._reject(worker, remaining)

    def _preempt(self, pod: core_v1.Pod) -> TerminationReason | None:
        """Preempt other pods to make room for a critical pod.

        If the critical pod still cannot run, return the reason for rejecting it.
        """
        found = select_victims(pod, self._node_snapshot(pod))
        if isinstance(found, TerminationReason):
            return found
        for other in found:
            if (worker := self._workers.get(other.metadata.uid)) is not None:
                self._events.pod_event(worker.pod, PREEMPTED.reason, PREEMPTED.message, warning=True)
                worker.terminate(PREEMPTED)
        return self._check(pod)

    def _check(self, pod: core_v1.Pod) -> TerminationReason | None:
        try:
            return check_admission(pod, self._node_snapshot(pod))
        except Exception as error:  # noqa: BLE001 - `report` logs it
            self._pods.errors.report(pod, error, component="kubelet")
        # The pod must not stay admitted, because it would cause the same exception for every later pod.
        return rejection("UnexpectedAdmissionError", "The node cannot check the pod's requirements")

    def _node_snapshot(self, pod: core_v1.Pod, *, counts_predecessor: bool = False) -> NodeSnapshot:
        pods = admitted_pods(self._pods_holding_resources(), pod.metadata.uid)
        # A pod waits for a resource that has no devices, because the device plugin may still be starting.
        devices = {name: count for name, count in self._devices.allocatable().items() if count != "0"}
        return NodeSnapshot(
            name=self._config.node_name,
            labels=self._status.labels(),
            taints=self._status.taints(),
            unsafe_sysctls=self._config.unsafe_sysctls,
            allocatable=self._resources.allocatable() | devices,
            pods=pods if counts_predecessor else without_replaced_pods(pods, pod),
            requests=self._requests,
        )

    def _pods_holding_resources(self) -> Iterator[core_v1.Pod]:
        """Yield the pods that hold resources: admitted pods, and pods started before the agent restarted."""
        for worker in self._workers.values():
            if worker.active and worker.state.termination is None:
                yield with_granted_resources(worker.pod, worker.state.granted)
        for pod in self._pods:
            if pod.metadata.uid not in self._workers and self._containers.of_pod(pod.metadata.uid):
                yield pod

    def _reject(self, worker: PodWorker, termination: TerminationReason) -> None:
        message = termination.message.removeprefix(REJECTED)
        self._events.pod_event(worker.pod, termination.reason, message, warning=True)
        worker.terminate(termination)

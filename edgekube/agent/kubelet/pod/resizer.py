"""Applies an in-place resize to the cgroups of a pod and its containers (KEP-1287)."""

from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_spec import container_named
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.allocation import (
    NO_RESOURCES,
    WHOLE_POD,
    Allocations,
    requested_resources,
    resources_at_creation,
    with_granted_resources,
)
from edgekube.agent.kubelet.pod.cgroups import PodCgroups, cgroup_resources
from edgekube.agent.kubelet.pod.container_spec import pod_cgroup
from edgekube.agent.kubelet.pod.resize import granted_resources, resize_message
from edgekube.agent.kubelet.pod.runtime_settings import limits_of
from edgekube.agent.kubelet.pod.state import Failure, GrantResources, ResizeContainer, WorkerState
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import (
    ContainerManager,
    ContainerPhase,
    ContainerRuntimeError,
    RuntimeUnavailable,
)
from edgekube.host.runtime.spec import ResourceLimits
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock


class Resizer:
    """Performs the resize steps of one pod, and keeps the pod's cgroup up to date."""

    def __init__(
        self,
        worker_state: WorkerState,
        *,
        config: KubeletConfig,
        node_memory: int,
        runtime: ContainerManager,
        containers: ContainerCache,
        allocations: Allocations,
        cgroups: PodCgroups,
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self._worker_state = worker_state
        self._config = config
        self._node_memory = node_memory
        self._runtime = runtime
        self._containers = containers
        self._allocations = allocations
        self._cgroups = cgroups
        self._events = events
        self._clock = clock
        self._backoff = Backoff[str](first=10.0, limit=300.0)

    async def grant(self, pod: core_v1.Pod, _step: GrantResources) -> bool:
        """Accept an in-place resize by allocating the resources in the pod's spec to the pod.

        Raises:
            OSError: The allocation cannot be saved to disk.
        """
        grant = requested_resources(pod)
        self._allocations.save(pod, grant)
        if WHOLE_POD in grant:
            self._worker_state.applied.setdefault(
                WHOLE_POD, self._worker_state.granted.get(WHOLE_POD, NO_RESOURCES)
            )
        self._worker_state.granted = grant
        self._worker_state.resize = None
        # Downward API files may contain resource values.
        self._worker_state.volumes_stale = True
        self._backoff.forget("resize")
        self.update_pod_cgroup(pod)
        self._events.pod_event(pod, "ResizeStarted", f"Pod resize started: {resize_message(pod)}")
        return True

    async def resize(self, pod: core_v1.Pod, step: ResizeContainer) -> bool:
        """Apply the granted resources to one container's cgroup, or to the pod's cgroup.

        Returns:
            False if the resize failed.

        Raises:
            RuntimeUnavailable: The container runtime is not reachable.
        """
        worker_state = self._worker_state
        granted_pod = with_granted_resources(pod, worker_state.granted)
        container = container_named(granted_pod, step.container) or core_v1.Container(name=WHOLE_POD)
        limits = limits_of(granted_pod, container, node_memory=self._node_memory)
        try:
            if problem := await self._check_memory_limit(pod, step, limits=limits):
                self._record_failure(pod, problem)
                return False
            if step.id != WHOLE_POD:
                await self._runtime.update(step.id, limits)
        except RuntimeUnavailable:
            raise
        except ContainerRuntimeError as error:
            self._record_failure(pod, str(error))
            return False
        previous = worker_state.applied.get(step.id, NO_RESOURCES)
        worker_state.applied[step.id] = granted_resources(step.container, worker_state.granted)
        if (problem := self.update_pod_cgroup(pod)) and step.id == WHOLE_POD:
            worker_state.applied[WHOLE_POD] = previous
            self._record_failure(pod, problem)
            return False
        return True

    def update_pod_cgroup(self, pod: core_v1.Pod) -> str:
        """Size the pod's cgroup to fit its containers both before and after an in-place resize.

        Returns:
            Why the kernel rejected a setting, or "" if it rejected none.
        """
        worker_state = self._worker_state
        current = dict(self._worker_state.granted)
        for info in self._containers.of_pod(pod.metadata.uid):
            applied = worker_state.applied.get(info.id) or resources_at_creation(info)
            if info.phase is ContainerPhase.RUNNING and applied is not None:
                current[info.labels.get(CONTAINER_NAME, "")] = applied
        if WHOLE_POD in worker_state.applied:
            current[WHOLE_POD] = worker_state.applied[WHOLE_POD]
        resources = cgroup_resources(with_granted_resources(pod, worker_state.granted)).max_with(
            cgroup_resources(with_granted_resources(pod, current))
        )
        return self._cgroups.apply(pod, pod_cgroup(self._config, pod), resources)

    async def _check_memory_limit(
        self, pod: core_v1.Pod, step: ResizeContainer, *, limits: ResourceLimits
    ) -> str:
        """Return an error message if the new memory limit is below current usage, or "" otherwise."""
        if limits.memory is None:
            return ""
        usage = await self._runtime.stats()
        is_pod_level = step.id == WHOLE_POD
        ids = {info.id for info in self._containers.of_pod(pod.metadata.uid)} if is_pod_level else {step.id}
        used = sum(item.memory_bytes for item in usage if item.id in ids)
        if used <= limits.memory:
            return ""
        return (
            f"attempting to set {'pod' if is_pod_level else 'container'} memory limit ({limits.memory}) "
            f"below current usage ({used})"
        )

    def _record_failure(self, pod: core_v1.Pod, message: str) -> None:
        now = self._clock()
        previous = self._worker_state.resize
        self._worker_state.resize = Failure(
            reason="Error", message=message, at=now, retry_at=now + self._backoff.next("resize")
        )
        if previous is None or previous.message != message:
            text = f"Pod resize error: {resize_message(pod, error=message)}"
            self._events.pod_event(pod, "ResizeError", text, warning=True)

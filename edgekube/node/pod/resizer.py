"""Doing a resize: what was granted, into the cgroups of the pod and its containers (KEP-1287)."""

from edgekube.api.types import core_v1
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.container_labels import CONTAINER_NAME
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_spec import container_named
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.pod.allocation import (
    NOTHING,
    WHOLE_POD,
    Allocations,
    made_with,
    requested_resources,
    with_granted_resources,
)
from edgekube.node.pod.cgroups import PodCgroups, cgroup_resources
from edgekube.node.pod.container_spec import pod_cgroup
from edgekube.node.pod.limits import limits_of
from edgekube.node.pod.resize import granted_resources, resize_message
from edgekube.node.pod.state import Failure, GrantResources, ResizeContainer, WorkerState
from edgekube.runtime.base import ContainerManager, ContainerPhase, ContainerRuntimeError, RuntimeUnavailable
from edgekube.runtime.spec import ResourceLimits


class Resizer:
    """The steps of one pod's resizes, and its own cgroup."""

    def __init__(
        self,
        memory: WorkerState,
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
        self._memory = memory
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
        """Let the pod have what it asks for; raises OSError when that cannot be written down."""
        grant = requested_resources(pod)
        self._allocations.keep(pod, grant)
        if WHOLE_POD in grant:
            self._memory.applied.setdefault(WHOLE_POD, self._memory.granted.get(WHOLE_POD, NOTHING))
        self._memory.granted = grant
        self._memory.resize = None
        # Files of the downward API may tell of resources.
        self._memory.volumes_stale = True
        self._backoff.forget("resize")
        self.fit(pod)
        self._events.pod_event(pod, "ResizeStarted", f"Pod resize started: {resize_message(pod)}")
        return True

    async def resize(self, pod: core_v1.Pod, step: ResizeContainer) -> bool:
        """Change one container's cgroup, or the pod's own; raises RuntimeUnavailable."""
        memory = self._memory
        allowed = with_granted_resources(pod, memory.granted)
        container = container_named(allowed, step.container) or core_v1.Container(name=WHOLE_POD)
        limits = limits_of(allowed, container, node_memory=self._node_memory)
        try:
            if wrong := await self._wrong(pod, step, limits=limits):
                self._failed(pod, wrong)
                return False
            if step.id != WHOLE_POD:
                await self._runtime.update(step.id, limits)
        except RuntimeUnavailable:
            raise
        except ContainerRuntimeError as error:
            self._failed(pod, str(error))
            return False
        memory.applied[step.id] = granted_resources(step.container, memory.granted)
        self.fit(pod)
        return True

    def fit(self, pod: core_v1.Pod) -> None:
        """Let the pod's cgroup have room for what its containers have, and for what they are to have."""
        memory = self._memory
        has = dict(self._memory.granted)
        for info in self._containers.of_pod(pod.metadata.uid):
            known = memory.applied.get(info.id) or made_with(info)
            if info.phase is ContainerPhase.RUNNING and known is not None:
                has[info.labels.get(CONTAINER_NAME, "")] = known
        if WHOLE_POD in memory.applied:
            has[WHOLE_POD] = memory.applied[WHOLE_POD]
        share = cgroup_resources(with_granted_resources(pod, memory.granted)).or_more(
            cgroup_resources(with_granted_resources(pod, has))
        )
        self._cgroups.fit(pod, pod_cgroup(self._config, pod), share)

    async def _wrong(self, pod: core_v1.Pod, step: ResizeContainer, *, limits: ResourceLimits) -> str:
        """Return why memory must not be lowered; "" when it may."""
        if limits.memory is None:
            return ""
        usage = await self._runtime.stats()
        whole = step.id == WHOLE_POD
        ids = {info.id for info in self._containers.of_pod(pod.metadata.uid)} if whole else {step.id}
        used = sum(item.memory_bytes for item in usage if item.id in ids)
        if used <= limits.memory:
            return ""
        return f"attempting to set {'pod' if whole else 'container'} memory limit ({limits.memory}) below current usage ({used})"

    def _failed(self, pod: core_v1.Pod, message: str) -> None:
        now = self._clock()
        known = self._memory.resize
        self._memory.resize = Failure(
            reason="Error", message=message, at=now, retry_at=now + self._backoff.next("resize")
        )
        if known is None or known.message != message:
            text = f"Pod resize error: {resize_message(pod, error=message)}"
            self._events.pod_event(pod, "ResizeError", text, warning=True)

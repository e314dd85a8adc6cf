"""Creates the worker of a pod, and the objects that only this worker uses."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.images.manager import NodeImages
from edgekube.agent.kubelet.pod.allocation import Allocations
from edgekube.agent.kubelet.pod.cgroups import PodCgroups
from edgekube.agent.kubelet.pod.container_spec import ContainerSpecBuilder
from edgekube.agent.kubelet.pod.container_stopper import ContainerStopper
from edgekube.agent.kubelet.pod.executor import (
    ContainerCreator,
    ContainerFailures,
    ContainerRunner,
    PodExecutor,
    PodImages,
)
from edgekube.agent.kubelet.pod.observer import PodObserver
from edgekube.agent.kubelet.pod.pod_devices import PodDevices
from edgekube.agent.kubelet.pod.resizer import Resizer
from edgekube.agent.kubelet.pod.sandbox import (
    PodCleanup,
    PodTokens,
    SandboxFailures,
    SandboxNetwork,
    SandboxVolumes,
)
from edgekube.agent.kubelet.pod.state import WorkerState
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.kubelet.pod.status_reports import StatusReports
from edgekube.agent.kubelet.pod.timings import PodTimings
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.probes.prober import Prober
from edgekube.agent.kubelet.status.allocatable import NodeResources
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.volumes.claim import volume_epochs
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import PodReporter, Reporter
from edgekube.api.types import core_v1
from edgekube.client.control.recorded_times import RecordedTimes
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardFacts
from edgekube.host.runtime.base import ContainerRuntime
from edgekube.lib.clock import Clock


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerFactory:
    """Creates pod workers. They call `on_status` each time that they have computed a pod's status."""

    config: KubeletConfig
    facts: BoardFacts
    cache: ClusterCache
    runtime: ContainerRuntime
    images: NodeImages
    specs: ContainerSpecBuilder
    volumes: VolumeManager
    cgroups: PodCgroups
    containers: ContainerCache
    network: NetworkState
    pod_devices: PodDevices
    resources: NodeResources
    allocations: Allocations
    prober: Prober
    reporter: Reporter
    pod_reporter: PodReporter
    status_checkpoint: StatusCheckpoint
    events: EventRecorder
    timings: PodTimings
    clock: Clock
    is_server_starting: Callable[[], bool]
    times: RecordedTimes
    has_conflict: Callable[[core_v1.Pod], bool]
    on_status: Callable[[], None]

    def create(self, pod: core_v1.Pod) -> PodWorker:
        """Create the worker of a pod, without starting it."""
        worker_state = WorkerState()
        observer = PodObserver(
            worker_state,
            containers=self.containers,
            times=self.times,
            network=self.network,
            devices=self.pod_devices,
            free_resources=lambda uid: self.allocations.free_resources(
                uid, self.cache.pods, self.resources.allocatable()
            ),
            has_conflict=self.has_conflict,
            volume_epochs=partial(volume_epochs, self.cache),
            pods_dir=self.config.pods_dir,
            boot_id=self.facts.boot_id,
        )
        return PodWorker(
            pod,
            worker_state,
            observer=observer,
            executor=self._new_executor(worker_state),
            reports=StatusReports(pod, reporter=self.pod_reporter, checkpoint=self.status_checkpoint),
            prober=self.prober,
            allocations=self.allocations,
            events=self.events,
            errors=self.cache.errors,
            timings=self.timings,
            clock=self.clock,
            on_status=self.on_status,
        )

    def _new_executor(self, worker_state: WorkerState) -> PodExecutor:
        """Create the objects that set up, start and stop one pod.

        They share the in-memory state of the pod's worker.
        """
        tokens = PodTokens(self.reporter, self.is_server_starting)
        sandbox_failures = SandboxFailures(worker_state, events=self.events, clock=self.clock)
        container_failures = ContainerFailures(worker_state, events=self.events, clock=self.clock)
        network = SandboxNetwork(
            worker_state,
            node_name=self.config.node_name,
            network=self.network,
            containers=self.containers,
            images=self.images,
            tokens=tokens,
            failures=sandbox_failures,
        )
        volumes = SandboxVolumes(
            worker_state,
            volumes=self.volumes,
            devices=self.pod_devices,
            network=self.network,
            resources=self.resources,
            containers=self.containers,
            tokens=tokens,
            failures=sandbox_failures,
        )
        images = PodImages(
            worker_state,
            images=self.images,
            runtime=self.runtime.images,
            secrets=self.cache.secrets,
            containers=self.containers,
            architecture=self.facts.architecture,
            failures=container_failures,
            events=self.events,
        )
        resizer = Resizer(
            worker_state,
            config=self.config,
            node_memory=self.facts.memory,
            runtime=self.runtime.containers,
            containers=self.containers,
            allocations=self.allocations,
            cgroups=self.cgroups,
            events=self.events,
            clock=self.clock,
        )

        def before_create(pod: core_v1.Pod) -> None:
            resizer.update_pod_cgroup(pod)
            network.may_attach.set()

        creator = ContainerCreator(
            worker_state,
            runtime=self.runtime.containers,
            containers=self.containers,
            specs=self.specs,
            images=images,
            failures=container_failures,
            before_create=before_create,
            events=self.events,
            clock=self.clock,
        )
        stopper = ContainerStopper(
            worker_state,
            runtime=self.runtime,
            containers=self.containers,
            network=self.network,
            events=self.events,
        )
        runner = ContainerRunner(
            worker_state,
            runtime=self.runtime,
            containers=self.containers,
            stopper=stopper,
            pods_dir=self.config.pods_dir,
            events=self.events,
            clock=self.clock,
        )
        cleanup = PodCleanup(
            worker_state,
            config=self.config,
            network=self.network,
            volumes=self.volumes,
            devices=self.pod_devices,
            cgroups=self.cgroups,
            reporter=self.pod_reporter,
            events=self.events,
        )
        return PodExecutor(
            network=network,
            volumes=volumes,
            images=images,
            creator=creator,
            runner=runner,
            stopper=stopper,
            resizer=resizer,
            cleanup=cleanup,
            containers=self.containers,
        )

"""Creates the worker of a pod, and the objects that only this worker uses."""

import asyncio
from collections.abc import Callable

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
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import Reporter
from edgekube.api.types import core_v1
from edgekube.client.control.recorded_times import RecordedTimes
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardFacts
from edgekube.host.runtime.base import ContainerRuntime
from edgekube.lib.clock import Clock


class WorkerFactory:
    """Creates pod workers. They call `on_status` each time that they have computed a pod's status."""

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        config: KubeletConfig,
        boot_id: str,
        cache: ClusterCache,
        new_executor: Callable[[WorkerState], PodExecutor],
        containers: ContainerCache,
        network: NetworkState,
        pod_devices: PodDevices,
        resources: NodeResources,
        allocations: Allocations,
        prober: Prober,
        reporter: Reporter,
        status_checkpoint: StatusCheckpoint,
        events: EventRecorder,
        timings: PodTimings,
        clock: Clock,
        on_status: Callable[[], None],
    ) -> None:
        self._config = config
        self._boot_id = boot_id
        self._cache = cache
        self._new_executor = new_executor
        self._containers = containers
        self._network = network
        self._pod_devices = pod_devices
        self._resources = resources
        self._allocations = allocations
        self._prober = prober
        self._reporter = reporter
        self._status_checkpoint = status_checkpoint
        self._events = events
        self._timings = timings
        self._clock = clock
        self._on_status = on_status
        self._times = RecordedTimes(clock, asyncio.get_running_loop().time)

    def create(self, pod: core_v1.Pod) -> PodWorker:
        """Create the worker of a pod, without starting it."""
        worker_state = WorkerState()
        observer = PodObserver(
            worker_state,
            containers=self._containers,
            times=self._times,
            network=self._network,
            devices=self._pod_devices,
            free_resources=lambda uid: self._allocations.free_resources(
                uid, self._cache.pods, self._resources.allocatable()
            ),
            pods_dir=self._config.pods_dir,
            boot_id=self._boot_id,
        )
        return PodWorker(
            pod,
            worker_state,
            observer=observer,
            executor=self._new_executor(worker_state),
            reports=StatusReports(pod, reporter=self._reporter, checkpoint=self._status_checkpoint),
            prober=self._prober,
            allocations=self._allocations,
            events=self._events,
            errors=self._cache.errors,
            timings=self._timings,
            clock=self._clock,
            on_status=self._on_status,
        )


class ExecutorFactory:
    """Creates the executor of each pod from the components that all pods share."""

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        config: KubeletConfig,
        facts: BoardFacts,
        cache: ClusterCache,
        runtime: ContainerRuntime,
        containers: ContainerCache,
        images: NodeImages,
        specs: ContainerSpecBuilder,
        network: NetworkState,
        volumes: VolumeManager,
        pod_devices: PodDevices,
        resources: NodeResources,
        allocations: Allocations,
        cgroups: PodCgroups,
        reporter: Reporter,
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self._config = config
        self._facts = facts
        self._cache = cache
        self._runtime = runtime
        self._containers = containers
        self._images = images
        self._specs = specs
        self._network = network
        self._volumes = volumes
        self._pod_devices = pod_devices
        self._resources = resources
        self._allocations = allocations
        self._cgroups = cgroups
        self._reporter = reporter
        self._events = events
        self._clock = clock

    def create(self, worker_state: WorkerState) -> PodExecutor:
        """Create the objects that set up, start and stop one pod.

        They share the in-memory state of the pod's worker.
        """
        tokens = PodTokens(self._reporter)
        sandbox_failures = SandboxFailures(worker_state, events=self._events, clock=self._clock)
        container_failures = ContainerFailures(worker_state, events=self._events, clock=self._clock)
        network = SandboxNetwork(
            worker_state,
            node_name=self._config.node_name,
            network=self._network,
            containers=self._containers,
            images=self._images,
            tokens=tokens,
            failures=sandbox_failures,
        )
        volumes = SandboxVolumes(
            worker_state,
            volumes=self._volumes,
            devices=self._pod_devices,
            network=self._network,
            resources=self._resources,
            containers=self._containers,
            tokens=tokens,
            failures=sandbox_failures,
        )
        images = PodImages(
            worker_state,
            images=self._images,
            runtime=self._runtime.images,
            secrets=self._cache.secrets,
            containers=self._containers,
            architecture=self._facts.architecture,
            failures=container_failures,
            events=self._events,
        )
        resizer = Resizer(
            worker_state,
            config=self._config,
            node_memory=self._facts.memory,
            runtime=self._runtime.containers,
            containers=self._containers,
            allocations=self._allocations,
            cgroups=self._cgroups,
            events=self._events,
            clock=self._clock,
        )

        def before_create(pod: core_v1.Pod) -> None:
            resizer.update_pod_cgroup(pod)
            network.may_attach.set()

        creator = ContainerCreator(
            worker_state,
            runtime=self._runtime.containers,
            containers=self._containers,
            specs=self._specs,
            images=images,
            failures=container_failures,
            before_create=before_create,
            events=self._events,
            clock=self._clock,
        )
        stopper = ContainerStopper(
            worker_state,
            runtime=self._runtime,
            containers=self._containers,
            network=self._network,
            events=self._events,
        )
        runner = ContainerRunner(
            worker_state,
            runtime=self._runtime,
            containers=self._containers,
            stopper=stopper,
            pods_dir=self._config.pods_dir,
            events=self._events,
            clock=self._clock,
        )
        cleanup = PodCleanup(
            worker_state,
            config=self._config,
            network=self._network,
            volumes=self._volumes,
            devices=self._pod_devices,
            cgroups=self._cgroups,
            reporter=self._reporter,
            events=self._events,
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
            containers=self._containers,
        )

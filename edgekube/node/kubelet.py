"""The kubelet part of the agent, which runs a worker for each pod in the cluster cache.

This module also creates the components that the workers share. `Kubelet.run` runs until it is canceled. The
containers keep running after that, and the agent adopts them when it starts again.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from edgekube.api.edge.budgets import OVER_BUDGET
from edgekube.api.edge.offline_pods import stops_when_offline
from edgekube.api.edge.pod_updates import takes_part_in_update
from edgekube.api.edge.pushed_images import PushedImage, local_reference
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_references import pod_claims, pod_config_map_names, pod_secret_names
from edgekube.api.helpers.trust_bundles import bundle_projections
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.board.base import Board
from edgekube.control import object_errors
from edgekube.control.recorded_times import RecordedTimes
from edgekube.lib.aio import Loop, keep_running
from edgekube.lib.clock import Clock
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.tasks import TaskGroup
from edgekube.node import shutdown
from edgekube.node.admission.admitter import PodAdmission
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.container_labels import pod_of
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_spec import image_references
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.containers.freeze import Freezer
from edgekube.node.containers.garbage_collection import ContainerGc
from edgekube.node.devices.manager import DeviceManager, PrepareClaimed
from edgekube.node.eviction.image_garbage_collection import ImageGc
from edgekube.node.eviction.manager import EvictionManager
from edgekube.node.eviction.signals import UsageMeter
from edgekube.node.images.commands import ImageCommands
from edgekube.node.images.imported import ImportedImages
from edgekube.node.images.manager import NodeImages
from edgekube.node.images.pull_records import PulledImages
from edgekube.node.images.pushed import PushedImages
from edgekube.node.log.files import Rotation
from edgekube.node.metrics.activity import KubeletActivity
from edgekube.node.metrics.report import MetricsReporter
from edgekube.node.metrics.storage import StorageMeter
from edgekube.node.offline.boot_order import start_in_order
from edgekube.node.offline.fencing import FenceDependencies, PodFence
from edgekube.node.orphans import OrphanCleaner
from edgekube.node.plugins.manager import PluginManager
from edgekube.node.pod.allocation import Allocations
from edgekube.node.pod.cgroups import PodCgroups
from edgekube.node.pod.container_spec import ContainerSpecBuilder
from edgekube.node.pod.container_stopper import ContainerStopper
from edgekube.node.pod.executor import (
    ContainerCreator,
    ContainerFailures,
    ContainerRunner,
    PodExecutor,
    PodImages,
)
from edgekube.node.pod.observer import PodObserver
from edgekube.node.pod.pod_devices import PodDevices
from edgekube.node.pod.resizer import Resizer
from edgekube.node.pod.sandbox import PodCleanup, PodTokens, SandboxFailures, SandboxNetwork, SandboxVolumes
from edgekube.node.pod.state import WorkerState
from edgekube.node.pod.status_checkpoint import StatusCheckpoint
from edgekube.node.pod.status_reports import StatusReports
from edgekube.node.pod.timings import PodTimings
from edgekube.node.pod.worker import PodWorker
from edgekube.node.probes.check import check
from edgekube.node.probes.prober import Prober
from edgekube.node.reboot import reboot_command, reboot_on_request
from edgekube.node.static_pods.manifest import pod_from_api
from edgekube.node.static_pods.source import MirrorReporter, StaticPods
from edgekube.node.static_pods.system_pods import METRICS, SystemPods
from edgekube.node.status.allocatable import NodeResources
from edgekube.node.status.budget import BudgetMeter, BudgetStatus, BytesBeyondLan
from edgekube.node.status.hardware import HardwareStatus
from edgekube.node.status.network_state import NetworkState, OpenNetwork
from edgekube.node.status.node_status import NodeBuilder, NodeConditions, NodeStatusLoop
from edgekube.node.status.preflight_conditions import memory_cgroup_problem
from edgekube.node.status.stats import StatsLoop, SummaryBuilder
from edgekube.node.streams import StreamServer
from edgekube.node.volumes.manager import VolumeManager
from edgekube.node.volumes.pod_certificates import PodCertificates
from edgekube.node.volumes.reclaim import VolumeReclaimer
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.node_state.reporter import Reporter
from edgekube.runtime.base import ContainerInfo, ContainerRuntime
from edgekube.transport.base import StreamHandler
from edgekube.transport.wire import ClaimExpansion

if TYPE_CHECKING:
    from edgekube.node.local_volumes.base import VolumeFeatures
    from edgekube.node.local_volumes.manager import LocalVolumes
    from edgekube.node.updates.manager import PodUpdates


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeletHooks:
    """Optional features that the agent adds to the kubelet. By default, all of them are disabled."""

    fence: FenceDependencies | None = None
    """Enforces `edgekube.io/when-offline: stop`."""
    services_ready: asyncio.Event | None = None
    """Set when Services are reachable. After a boot, pods wait for this event before they start."""
    offline_run: Callable[[core_v1.Pod], core_v1.Pod | None] = lambda _pod: None
    """Takes a Job's pod and returns the pod that already did its work while the node was offline, or None."""
    on_summary: Callable[[Mapping[str, Any]], None] = lambda _summary: None
    """Receives the node's part of each stats summary, even if the summary is not sent."""
    on_log_dropped: Callable[[ContainerInfo], None] = lambda _container: None
    """Receives each container whose oldest log file was deleted by rotation."""
    bytes_beyond_lan: BytesBeyondLan | None = None
    """Excludes LAN traffic from the data budget."""
    prepare_claimed: PrepareClaimed | None = None
    """Prepares the board's own devices for resource claims."""
    agent_metrics: Callable[[], Mapping[str, float]] = dict
    """Returns the values of the `/metrics` page that the agent measures outside the kubelet, by name."""
    is_clock_trusted: Callable[[], bool] = lambda: True
    """Returns whether the wall clock is reliable enough to open the maintenance window of an update."""
    is_in_sync: Callable[[], bool] = lambda: True
    """Returns whether the node is connected and has the server's newest objects."""
    volume_features: "Callable[[Kubelet], VolumeFeatures] | None" = None
    """Creates the standby and backup features. It is called when the node gets its first local volume."""
    problems: Problems = field(default_factory=Problems)
    """Receives the lasting problems and the repairs of the kubelet's components."""


class Kubelet:
    """Runs all pods on this node.

    This class creates the kubelet's components, gives each one its dependencies, and routes changes between
    them. Tests use `clock` and `tmpfs` to run in virtual time and without mounts.
    """

    def __init__(
        self,
        *,
        cache: ClusterCache,
        reporter: Reporter,
        runtime: ContainerRuntime,
        network: OpenNetwork,
        board: Board,
        config: KubeletConfig,
        hooks: KubeletHooks,
        clock: Clock = time.time,
        tmpfs: bool | None = None,
    ) -> None:
        self._cache = cache
        self._runtime = runtime
        self._open_network = network
        self._board = board
        self._config = config
        self._hooks = hooks
        self._clock = clock
        self._facts = board.facts()
        self._workers: dict[str, PodWorker] = {}
        self._group: TaskGroup | None = None
        self._updates: PodUpdates | None = None
        self._local_volumes: LocalVolumes | None = None
        self._hardware = HardwareStatus()
        self._status_changed = asyncio.Event()
        self._network = NetworkState(config.node_ip, config.other_ip, reported_ips=self._reported_ips)
        self._resources = NodeResources(config=config, board=board, facts=self._facts)
        self._reporter = MirrorReporter(reporter, cache)
        self.budget = BudgetMeter(
            config=config,
            nodes=cache.nodes,
            boot_id=self._facts.boot_id,
            clock=clock,
            changed=self._budget_changed,
            beyond_lan=hooks.bytes_beyond_lan,
        )
        self.events = EventRecorder(
            self._reporter, config.node_name, is_over_budget=lambda: self.budget.status.is_over
        )
        cache.errors.subscribe(self._record_error)

        # Each component is created after the ones that it uses. The pod workers share these first ones.
        self._containers = ContainerCache(
            runtime.containers, self._containers_changed, period=config.relist_period
        )
        pulled = PulledImages(config.pulled_images, clock)
        imported = ImportedImages(
            runtime.images,
            config.images_dir,
            catalog_file=config.imported_images,
            on_loaded=self._images_loaded,
            problems=hooks.problems,
        )
        self._images = NodeImages(
            runtime.images, pulled, imported=imported, pushed=PushedImages(cache.pushed_images)
        )
        self.devices = DeviceManager(config, self._plugins_changed, prepare_claimed=hooks.prepare_claimed)
        self._plugins = PluginManager(config, self.devices, changed=self._plugins_changed)
        self._pod_devices = PodDevices(
            devices=self.devices,
            dra=self._plugins.dra,
            claims=cache.resource_claims,
            node_name=config.node_name,
            boot_id=self._facts.boot_id,
        )
        self._volumes = VolumeManager(
            config,
            cache,
            clock=clock,
            tmpfs=os.geteuid() == 0 if tmpfs is None else tmpfs,
            drivers=self._plugins.drivers,
            boot_id=self._facts.boot_id,
            changed=self._status_changed.set,
            report_expansion=self._report_expansion,
            guard=self._load_local_volumes,
            certificates=PodCertificates(self._reporter.pod_certificate),
        )
        self._specs = ContainerSpecBuilder(
            config=config,
            facts=self._facts,
            cache=cache,
            volumes=self._volumes,
            devices=self._pod_devices,
            network=self._network,
            resources=self._resources,
            memory_cgroup_problem=memory_cgroup_problem(board.condition_failures()),
        )
        self._times = RecordedTimes(clock, asyncio.get_running_loop().time)
        self.freezer = Freezer(config.cgroup_mount)
        self._prober = Prober(
            lambda probe, target: check(probe, target, runtime.sessions),
            clock=clock,
            until_thawed=self.freezer.until_thawed,
        )
        self._status_checkpoint = StatusCheckpoint(config.status_dir)
        self._allocations = Allocations(config.pods_dir)
        self._cgroups = PodCgroups(
            config, cpus=self._facts.cpus, max_pids=board.stats(sensors=False).processes_limit
        )

        self._container_gc = ContainerGc(
            runtime=runtime.containers,
            containers=self._containers,
            is_terminated=self._is_terminated,
            errors=cache.errors,
        )
        self._image_gc = ImageGc(
            errors=cache.errors,
            settings=config.image_gc,
            board=board,
            images=runtime.images,
            imported=imported,
            pulled=pulled,
            pushed=self._images.pushed,
            containers=self._containers,
            pods=self._pods_if_loaded,
            events=self.events,
            clock=clock,
        )
        self._evictor = EvictionManager(
            settings=config.eviction,
            board=board,
            total_memory=self._facts.memory,
            pods=self._workers.values,
            meter=self._new_usage_meter(),
            errors=cache.errors,
            containers_synced=self._containers.synced,
            events=self.events,
            reclaim=(self._container_gc.delete_unused, self._image_gc.delete_unused),
            changed=self._status_changed.set,
        )
        self._orphans = OrphanCleaner(
            config=config,
            runtime=runtime.containers,
            containers=self._containers,
            network=self._network,
            volumes=self._volumes,
            dra=self._plugins.dra,
            status_checkpoint=self._status_checkpoint,
            pods_synced=cache.pods.synced,
            known=self._is_known_pod,
        )
        self._static = StaticPods(
            config.manifests_dir,
            config.node_name,
            self._reporter,
            cache,
            clock=clock,
            changed=self._static_changed,
            alive=self._is_alive,
            problems=hooks.problems,
        )
        self.system_pods = SystemPods(
            config=config, reporter=self._reporter, static=self._static, network=self._network, clock=clock
        )
        self._conditions = NodeConditions(
            board=board,
            network=self._network,
            budget=self.budget,
            hardware=lambda: self._hardware,
            pressure=lambda: self._evictor.conditions,
            containers_problem=self._containers.problem,
        )
        self._node_status = self._new_status_loop()
        self._timings = PodTimings()
        self._stats = self._new_stats_loop()
        self._admission = PodAdmission(
            config=config,
            status=self._node_status,
            resources=self._resources,
            devices=self.devices,
            pods=cache.pods,
            containers=self._containers,
            workers=self._workers,
            pressure=self._evictor.check_admission,
            events=self.events,
        )
        self.image_commands = ImageCommands(
            runtime.images,
            imported,
            pods=self._pods,
            containers=self._containers.all,
            on_removed=self._status_changed.set,
        )
        self._streams = StreamServer(
            config=config,
            find_pod=self._find_pod,
            system_log=self.system_pods.log_of,
            containers=self._containers,
            sessions=runtime.sessions,
            network=self._network,
            status_checkpoint=self._status_checkpoint,
            metrics=self._new_metrics_reporter().report,
            clock=clock,
        )
        self._fence = None if hooks.fence is None else self._new_fence(hooks.fence)

    def _record_error(self, obj: Object, _component: str, message: str) -> None:
        # A node may write events only about itself and its pods. The message names any other object.
        if isinstance(obj, core_v1.Pod) and self._cache.cron_pods.get(key_of(obj)) is not obj:
            self.events.pod_event(obj, object_errors.REASON, message, warning=True)
        else:
            self.events.node_event(object_errors.REASON, message, warning=True)

    def _new_status_loop(self) -> NodeStatusLoop:
        builder = NodeBuilder(
            config=self._config,
            facts=self._facts,
            network=self._network,
            resources=self._resources,
            devices=self.devices,
            plugins=self._plugins,
            volumes=self._volumes,
            hardware=lambda: self._hardware,
        )
        return NodeStatusLoop(
            config=self._config,
            builder=builder,
            node_conditions=self._conditions,
            runtime=self._runtime,
            nodes=self._cache.nodes,
            reporter=self._reporter,
            events=self.events,
            changed=self._status_changed,
            clock=self._clock,
        )

    def _new_usage_meter(self) -> UsageMeter:
        return UsageMeter(
            runtime=self._runtime.containers,
            containers=self._containers,
            pods_dir=self._config.pods_dir,
            errors=self._cache.errors,
        )

    def _new_metrics_reporter(self) -> MetricsReporter:
        activity = KubeletActivity(
            workers=self._workers.values,
            timings=self._timings,
            containers=self._containers,
            cgroups=self._cgroups,
            evictor=self._evictor,
            agent_metrics=self._hooks.agent_metrics,
        )
        return MetricsReporter(
            config=self._config,
            facts=self._facts,
            latest=lambda: self._stats.latest,
            summaries=self._new_summary_builder(),
            workers=self._workers,
            storage=StorageMeter(self._volumes, self._new_usage_meter()),
            activity=activity,
            clock=self._clock,
        )

    def _new_summary_builder(self) -> SummaryBuilder:
        return SummaryBuilder(
            errors=self._cache.errors,
            node_name=self._config.node_name,
            meter=self.budget,
            network=self._network,
            hardware=lambda: self._hardware,
        )

    def _new_stats_loop(self) -> StatsLoop:
        return StatsLoop(
            config=self._config,
            board=self._board,
            meter=self.budget,
            runtime=self._runtime.containers,
            containers=self._containers,
            summaries=self._new_summary_builder(),
            reporter=self._reporter,
            on_summary=self._hooks.on_summary,
            clock=self._clock,
        )

    def _new_fence(self, dependencies: FenceDependencies) -> PodFence:
        folder = (self._config.run_dir or self._config.data_dir).absolute() / "fence" / self._facts.boot_id
        return PodFence(
            dependencies,
            folder=folder,
            containers=self._containers,
            events=self.events,
            errors=self._cache.errors,
        )

    def _start_updates(self, group: TaskGroup) -> "PodUpdates":
        from edgekube.node.updates.manager import PodUpdates  # noqa: PLC0415 - imported on first use

        updates = PodUpdates(
            group=group,
            file=self._config.switches,
            cache=self._cache,
            workers=self._workers,
            containers=self._containers,
            images=self._images,
            devices=self.devices,
            admission=self._admission,
            events=self.events,
            boot_id=self._facts.boot_id,
            clock=self._clock,
            is_clock_trusted=self._hooks.is_clock_trusted,
        )
        group.create_task(keep_running(updates.run, "updates"), name="updates")
        return updates

    def _load_local_volumes(self) -> "LocalVolumes":
        from edgekube.node.local_volumes import base, manager, users  # noqa: PLC0415 - imported on first use

        features = self._hooks.volume_features
        self._local_volumes = self._local_volumes or manager.LocalVolumes(
            self._config,
            self._cache.local_volumes,
            users=users.VolumeUsers(
                config=self._config,
                claims=self._cache.claims,
                workers=self._workers,
                containers=self._containers,
                runtime=self._runtime.containers,
            ),
            features=features(self) if features else base.VolumeFeatures(),
            send=self._reporter.local_volume_status,
            is_in_sync=self._hooks.is_in_sync,
            boot_id=self._facts.boot_id,
        )
        return self._local_volumes

    async def _run_local_volumes(self) -> None:
        has_volume = asyncio.Event()
        self._cache.local_volumes.subscribe(lambda _old, _new: has_volume.set())
        await has_volume.wait()
        await self._load_local_volumes().run()

    def _new_worker(self, pod: core_v1.Pod) -> PodWorker:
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
            boot_id=self._facts.boot_id,
        )
        return PodWorker(
            pod,
            worker_state,
            observer=observer,
            executor=self._new_executor(worker_state),
            reports=StatusReports(pod, reporter=self._reporter, checkpoint=self._status_checkpoint),
            prober=self._prober,
            allocations=self._allocations,
            events=self.events,
            errors=self._cache.errors,
            timings=self._timings,
            clock=self._clock,
            on_status=self._wake_updates,
        )

    def _new_executor(self, worker_state: WorkerState) -> PodExecutor:
        """Create the objects that set up, start and stop one pod.

        They share the in-memory state of the pod's worker.
        """
        tokens = PodTokens(self._reporter)
        sandbox_failures = SandboxFailures(worker_state, events=self.events, clock=self._clock)
        container_failures = ContainerFailures(worker_state, events=self.events, clock=self._clock)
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
            events=self.events,
        )
        resizer = Resizer(
            worker_state,
            config=self._config,
            node_memory=self._facts.memory,
            runtime=self._runtime.containers,
            containers=self._containers,
            allocations=self._allocations,
            cgroups=self._cgroups,
            events=self.events,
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
            events=self.events,
            clock=self._clock,
        )
        stopper = ContainerStopper(
            worker_state,
            runtime=self._runtime,
            containers=self._containers,
            network=self._network,
            events=self.events,
        )
        runner = ContainerRunner(
            worker_state,
            runtime=self._runtime,
            containers=self._containers,
            stopper=stopper,
            pods_dir=self._config.pods_dir,
            events=self.events,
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
            containers=self._containers,
        )

    @property
    def workers(self) -> Mapping[str, PodWorker]:
        """The pod workers, by pod UID."""
        return self._workers

    @property
    def stream_handler(self) -> StreamHandler:
        """The handler for exec, attach, logs and port-forward streams."""
        return self._streams.serve

    def set_node_ip(self, address: str, other: str) -> None:
        """Change the node's IP addresses, and update the hostIP of its pods.

        Args:
            address: The new primary address.
            other: The address in the other IP family, or "" if there is none.
        """
        self._network.set_addresses(address, other)
        self.system_pods.report()
        self._status_changed.set()
        for worker in self._workers.values():
            worker.wake()

    def set_hardware(self, status: HardwareStatus) -> None:
        """Update the health and device status of the node's hardware.

        If only the hardware metrics have changed, they are sent later, with the next periodic metrics
        summary.
        """
        previous = self._hardware
        self._hardware = status
        if previous._replace(metrics=status.metrics) == status:
            return
        self._status_changed.set()
        for kind, (is_true, reason, message) in status.conditions.items():
            if is_true != previous.conditions.get(kind, (False,))[0]:
                self.events.node_event(
                    reason, message if is_true else f"The condition {kind} no longer applies", warning=is_true
                )

    def set_problems(self, problems: Sequence[Problem]) -> None:
        """Report the agent's current problems as node conditions."""
        self._conditions.set_problems(problems)
        self._status_changed.set()

    def set_network_problem(self, problem: str) -> None:
        """Report why other nodes cannot reach this node's pods, as a node condition and an event.

        An empty string clears the problem.
        """
        self._network.set_problem(problem)
        self._status_changed.set()
        if problem:
            self.events.node_event("PodCIDRConflict", problem, warning=True)

    async def run(self) -> None:
        """Run the kubelet until the task is canceled."""
        self.freezer.thaw_all(self._config.cgroup_root)
        async with TaskGroup() as group:
            group.create_task(self._prober.run(), name="prober")
            group.create_task(self._bring_up_network(), name="network")
            for name, loop in self._loops().items():
                group.create_task(keep_running(loop, name), name=name)
            # Wait for the list of existing containers. Otherwise, running containers would be started again.
            await self._containers.synced.wait()
            self._group = group
            group.create_task(self._static.run(), name="static-pods")
            # An incomplete desired state may contain deleted pods, or lack the objects that a pod depends on.
            await self._cache.pods.synced.wait()
            self._cache.pods.subscribe(self._bound_changed)
            boot_order = start_in_order(
                self._workers.values(),
                self._containers,
                boot_id=self._facts.boot_id,
                services=self._hooks.services_ready,
            )
            group.create_task(boot_order, name="boot-order")
            group.create_task(keep_running(self._run_local_volumes, "local-volumes"), name="local-volumes")
            self._cache.config_maps.subscribe(self._config_map_changed)
            self._cache.resource_claims.subscribe(lambda _old, _new: self._plugins_changed())
            self._cache.secrets.subscribe(self._secret_changed)
            self._cache.pushed_images.subscribe(self._pushed_image_changed)
            self._cache.claims.subscribe(self._claim_changed)
            self._cache.volumes.subscribe(self._persistent_volume_changed)
            self._cache.trust_bundles.subscribe(self._trust_bundle_changed)
            for storage in (self._cache.csi_drivers, self._cache.attachments):
                storage.subscribe(lambda _old, _new: self._plugins_changed())
            try:
                await asyncio.Event().wait()
            finally:
                self._group = None
                self._updates = None

    def _loops(self) -> Mapping[str, Loop]:
        """Return the kubelet's background loops that serve the whole node, keyed by loop name."""
        return {
            "containers": self._containers.run,
            "images": self._images.imported.run,
            "logs": self._rotate_logs,
            "node-status": self._node_status.run,
            "stats": partial(self.system_pods.run, METRICS, self._stats.run),
            "reboot": partial(
                reboot_on_request,
                self._cache.nodes,
                self._config.node_name,
                boot_id=self._facts.boot_id,
                command=reboot_command(),
                failure_file=(self._config.run_dir or self._config.data_dir) / "failed-reboot",
                record_event=self.events.node_event,
                report_failure=self._node_status.report_reboot_failure,
            ),
            "orphans": self._remove_orphans,
            "plugins": self._plugins.run,
            "volumes": VolumeReclaimer(self._cache, self._reporter).run,
            "eviction": self._evictor.run,
            "image-gc": self._image_gc.run,
            "dead-containers": self._container_gc.run,
            **({"fence": self._fence.run} if self._fence else {}),
        }

    async def shut_down(self, *, grace: float, critical: float) -> None:
        """Terminate all pods because the machine is shutting down.

        Args:
            grace: The total time available, in seconds.
            critical: The final part of `grace` that is reserved for critical pods, in seconds.
        """
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._admission.close(shutdown.REFUSED)
        self._conditions.set_not_ready(shutdown.NOT_READY_MESSAGE)
        self._status_changed.set()
        workers = tuple(self._workers.values())
        await shutdown.shut_down_pods(workers, grace=grace, critical=min(critical, grace))
        for pod in self._static:
            # Static pods must start again after the next boot.
            self._status_checkpoint.forget(pod.metadata.uid)

    async def suspend(self, *, grace: float) -> None:
        """Stop all containers within `grace` seconds because the machine is shutting down.

        The pods resume after the next boot.
        """
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._group = None  # Pods that arrive from now on get no worker.
        self._conditions.set_not_ready(shutdown.NOT_READY_MESSAGE)
        self._status_changed.set()
        await shutdown.suspend_pods(tuple(self._workers.values()), grace=grace)

    # Pod lifecycle.

    def _bound_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Handle a change of a pod that is bound to this node. Mirror pods are ignored."""
        if new is not None and self._offline_run(new) is not None:
            new = None
        self._pod_changed(pod_from_api(old), pod_from_api(new))

    def _static_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if new is not None:
            self._reporter.adopt(new)
        self._pod_changed(old, new)

    async def _remove_orphans(self) -> None:
        # Until the static pods are loaded, their containers and files would look like orphans.
        await self._static.loaded.wait()
        await self._orphans.run()

    def _is_alive(self, uid: str) -> bool:
        worker = self._workers.get(uid)
        return worker is not None and not worker.finished

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            worker = self._workers.get(old.metadata.uid)
            if worker is not None and worker.has_exited:
                del self._workers[old.metadata.uid]
            elif worker is not None:
                worker.remove()
        if new is None:
            return
        worker = self._workers.get(new.metadata.uid)
        if worker is not None:
            worker.update(new)
            self._sync_updates(worker)
        if (worker is None or (worker.has_exited and worker.state.removed)) and self._group is not None:
            worker = self._workers[new.metadata.uid] = self._new_worker(new)
            if self._fence and stops_when_offline(new) and new is not self._static.get(key_of(new)):
                self._fence.add(worker)
            self._sync_updates(worker)
            work = self._run_worker(worker, late=not self._admission.admit(worker))
            self._group.create_task(work, name=f"pod-{new.metadata.name}")

    def _sync_updates(self, worker: PodWorker) -> None:
        """Act on a pod's update annotations before its worker acts on the pod."""
        if worker.pod is self._static.get(key_of(worker.pod)):
            return
        if self._group is not None and self._updates is None and takes_part_in_update(worker.pod):
            self._updates = self._start_updates(self._group)
        if self._updates is not None:
            self._updates.pod_changed(worker)

    def _wake_updates(self) -> None:
        if self._updates is not None:
            self._updates.wake()

    async def _run_worker(self, worker: PodWorker, *, late: bool) -> None:
        # An exception that left this task would terminate the agent, and again after each restart.
        with self._cache.errors.isolate(worker.pod, component="kubelet"):
            if late:
                await self._admission.admit_late(worker)
            await worker.run()
            self._worker_finished(worker)

    def _worker_finished(self, worker: PodWorker) -> None:
        meta = worker.pod.metadata
        if worker.outcome is not None:
            self._status_checkpoint.remember_outcome(meta.uid, worker.outcome)
        # Keep a finished worker while its pod is still being deleted, so that the pod does not start again.
        current = next((pod for pod in self._cache.pods if pod.metadata.uid == meta.uid), None)
        if current is None or worker.state.removed:
            self._workers.pop(meta.uid, None)
        self._reporter.forget(meta.uid)
        self._admission.forget(meta.uid)
        self.freezer.forget(meta.uid)
        self._images.forget(image_references(worker.pod))
        if current is not None and worker.state.removed:
            # The pod has returned during its cleanup, for example because a snapshot was restored.
            self._bound_changed(None, current)
        self._wake_updates()
        self._static.request_scan()
        self._orphans.request_scan()

    def _pods(self) -> Iterator[core_v1.Pod]:
        """Yield the pods whose images are needed. Terminated pods need none."""
        yield from self._static
        yield from self._cache.cron_pods
        yield from (pod for pod in self._cache.pods if not self._is_terminated(pod.metadata.uid))
        yield from (worker.pod for worker in self._workers.values() if worker.active)
        if self._updates is not None:
            yield from self._updates.previous_versions()

    def _pods_if_loaded(self) -> Iterator[core_v1.Pod] | None:
        """Return `_pods()`, or None until the desired state, the manifests and the containers are loaded."""
        events = (self._cache.pods.synced, self._static.loaded, self._containers.synced)
        return self._pods() if all(event.is_set() for event in events) else None

    def _reported_ips(self) -> list[str]:
        node = self._cache.nodes.get(Key("", self._config.node_name))
        addresses = () if node is None else node.status.addresses
        return [each.address for each in addresses if each.type == "InternalIP"]

    def _is_terminated(self, uid: str) -> bool:
        worker = self._workers.get(uid)
        return worker is not None and worker.state.final

    def _offline_run(self, pod: core_v1.Pod) -> core_v1.Pod | None:
        """Return the pod that this node created offline for the same CronJob run as `pod`.

        `pod` is a pod from the server. If it matches such a run, it does not run the Job a second time.
        Return None if there is no such pod, or if `pod` already has a worker.
        """
        return None if pod.metadata.uid in self._workers else self._hooks.offline_run(pod)

    def _find_pod(self, key: Key, uid: str) -> core_v1.Pod | None:
        """Return the pod on this node that corresponds to a pod in the API, or None.

        For a mirror pod, this is the static pod. An empty `uid` matches any UID.
        """
        pod = self._cache.pods.get(key) or self._static.get(key)
        if pod is None or (uid and pod.metadata.uid != uid):
            return None
        if is_mirror_pod(pod):
            return self._static.get(key) or pod
        return self._offline_run(pod) or pod

    def _is_known_pod(self, uid: str) -> bool:
        """Return whether a pod is still known, so that its containers, network and files must be kept.

        A pod whose worker has finished counts as unknown, even if it is still in the cluster cache.
        """
        worker = self._workers.get(uid)
        if worker is not None:
            return not worker.finished
        return any(pod.metadata.uid == uid for pod in self._cache.pods)

    def _containers_changed(self, uid: str) -> None:
        if self._local_volumes is not None:
            self._local_volumes.pods_changed()
        worker = self._workers.get(uid)
        if worker is not None and not worker.finished:
            worker.wake()
        else:
            self._orphans.request_scan()

    # Changes in the objects and resources that pods depend on.

    def _config_map_changed(self, old: core_v1.ConfigMap | None, new: core_v1.ConfigMap | None) -> None:
        self._source_changed(new or old, pod_config_map_names)

    def _secret_changed(self, old: core_v1.Secret | None, new: core_v1.Secret | None) -> None:
        self._source_changed(new or old, pod_secret_names)
        if self._updates is not None:
            self._updates.retry_downloads()

    def _claim_changed(
        self, _old: core_v1.PersistentVolumeClaim | None, new: core_v1.PersistentVolumeClaim | None
    ) -> None:
        self._source_changed(new, lambda pod: {key.name for key, _ in pod_claims(pod)})

    def _persistent_volume_changed(
        self, _old: core_v1.PersistentVolume | None, new: core_v1.PersistentVolume | None
    ) -> None:
        if new is not None and (claim := new.spec.claim_ref) is not None:
            self._claim_changed(None, self._cache.claims.get(Key(claim.namespace, claim.name)))

    def _report_expansion(self, pod: core_v1.Pod, report: ClaimExpansion) -> None:
        self._reporter.claim_expansion(report)
        if report.error:
            text = f'MountVolume.NodeExpandVolume failed for claim "{report.name}": {report.error}'
            self.events.pod_event(pod, "VolumeResizeFailed", text, warning=True)
        else:
            text = f'MountVolume.NodeExpandVolume succeeded for claim "{report.name}"'
            self.events.pod_event(pod, "FileSystemResizeSuccessful", text)

    def _trust_bundle_changed(self, _old: Object | None, _new: Object | None) -> None:
        for worker in self._workers.values():
            if any(bundle_projections(worker.pod)):
                worker.sources_changed()

    def _source_changed(self, source: Object | None, used: Callable[[core_v1.Pod], set[str]]) -> None:
        if source is None:
            return
        for worker in self._workers.values():
            same_namespace = worker.pod.metadata.namespace == source.metadata.namespace
            if same_namespace and source.metadata.name in used(worker.pod):
                worker.sources_changed()

    def _plugins_changed(self) -> None:
        """Report that devices or drivers have changed, and immediately retry pods that wait for them."""
        self._status_changed.set()
        for worker in self._workers.values():
            if worker.state.sandbox or worker.state.failures:
                worker.sources_changed()
            worker.wake()

    def _pushed_image_changed(self, old: PushedImage | None, _new: PushedImage | None) -> None:
        if old is not None:
            self._images.forget([local_reference(old)])
        self._images_loaded()

    def _images_loaded(self) -> None:
        for worker in self._workers.values():
            worker.retry_images()
        if self._updates is not None:
            self._updates.retry_downloads()
        self._status_changed.set()

    def _budget_changed(self, previous: BudgetStatus, after: BudgetStatus) -> None:
        self._images.defer_large_pulls(after.pulls_wait)
        self._images_loaded()
        if self._updates is not None and after.pulls_wait != previous.pulls_wait:
            self._updates.restart_downloads()
        if after.is_over != previous.is_over:
            _, reason, message = after.conditions[OVER_BUDGET]
            self.events.node_event(reason, message, warning=after.is_over)

    async def _bring_up_network(self) -> None:
        await self._network.open_pod_network(self._open_network)
        for worker in self._workers.values():
            worker.wake()
        self._status_changed.set()
        self._orphans.request_scan()

    async def _rotate_logs(self) -> None:
        config = self._config
        rotation = Rotation(
            self._runtime.sessions,
            max_bytes=config.log_max_bytes,
            max_files=config.log_max_files,
            dropped=self._hooks.on_log_dropped,
        )
        while True:
            await asyncio.sleep(config.log_period)
            for info in self._containers.all():
                with self._cache.errors.isolate(pod_of(info.labels), component="log-rotation"):
                    await rotation.sweep([info], self._clock())

"""
The kubelet part of the agent: a worker for each pod in the cluster cache, and what they share.

`Kubelet(...).run()` works until cancelled; containers run on, and the next agent takes them up.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from edgekube.api.edge.budgets import OVER_BUDGET
from edgekube.api.edge.offline_pods import stops_when_cut_off
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.pod_references import pod_config_map_names, pod_secret_names
from edgekube.api.helpers.trust_bundles import bundle_projections
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.board.base import Board
from edgekube.control.recorded_times import RecordedTimes
from edgekube.lib.aio import Loop, keep_running
from edgekube.lib.clock import Clock
from edgekube.node import shutdown
from edgekube.node.admission.admitter import PodAdmission
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.containers.garbage_collection import ContainerGc
from edgekube.node.devices.manager import DeviceManager, PrepareClaimed
from edgekube.node.eviction.image_garbage_collection import ImageGc
from edgekube.node.eviction.manager import EvictionManager
from edgekube.node.eviction.signals import UsageMeter
from edgekube.node.images.commands import ImageCommands
from edgekube.node.images.imported import ImportedImages
from edgekube.node.images.manager import NodeImages
from edgekube.node.images.pulled import PulledImages
from edgekube.node.log.files import Rotation
from edgekube.node.offline.boot_order import start_in_order
from edgekube.node.offline.fencing import FencePorts, PodFence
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
from edgekube.node.pod.worker import PodWorker
from edgekube.node.probes.check import check
from edgekube.node.probes.prober import Prober
from edgekube.node.reboot import reboot_command, reboot_on_request
from edgekube.node.static_pods.manifest import pod_from_api
from edgekube.node.static_pods.source import MirrorReporter, StaticPods
from edgekube.node.static_pods.system_pods import METRICS, SystemPods
from edgekube.node.status.allocatable import NodeResources
from edgekube.node.status.budget import BudgetMeter, BudgetStatus, BytesBeyondLan
from edgekube.node.status.check_conditions import memory_cgroup_problem
from edgekube.node.status.hardware import HardwareStatus
from edgekube.node.status.network_state import NetworkState, OpenNetwork
from edgekube.node.status.node_status import NodeBuilder, NodeConditions, NodeStatusLoop
from edgekube.node.status.stats import StatsLoop, SummaryBuilder
from edgekube.node.streams import StreamServer
from edgekube.node.volumes.manager import VolumeManager
from edgekube.node.volumes.pod_certificates import PodCertificates
from edgekube.node.volumes.reclaim import VolumeReclaimer
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.node_state.reporter import Reporter
from edgekube.runtime.base import ContainerInfo, ContainerRuntime
from edgekube.transport.base import StreamHandler


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeletHooks:
    """Optional features that the agent adds to the kubelet. The defaults turn them off."""

    fence: FencePorts | None = None
    """Enforces `edgekube.io/when-cut-off: stop`."""
    services_ready: asyncio.Event | None = None
    """Set when Services work. After a boot, pods wait for it."""
    offline_run: Callable[[core_v1.Pod], core_v1.Pod | None] = lambda _pod: None
    """Returns the pod that did the work of a Job's pod while the node was offline."""
    on_summary: Callable[[Mapping[str, Any]], None] = lambda _summary: None
    """Receives the node's part of each stats summary, even if the summary is not sent."""
    on_log_dropped: Callable[[ContainerInfo], None] = lambda _container: None
    """Receives each container whose oldest log file was deleted by rotation."""
    bytes_beyond_lan: BytesBeyondLan | None = None
    """Excludes LAN traffic from the data budget."""
    prepare_claimed: PrepareClaimed | None = None
    """Prepares the board's own devices for resource claims."""


class Kubelet:
    """Runs all pods of this node.

    This class creates the kubelet's parts, gives each one its dependencies, and routes changes between them.
    `clock` and `tmpfs` let tests use virtual time and avoid mounts.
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
        self._group: asyncio.TaskGroup | None = None
        self._hardware = HardwareStatus()
        self._status_changed = asyncio.Event()
        self._network = NetworkState(config.node_ip, config.other_ip)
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

        # Each part is created after the parts that it uses. These come first, because the pod workers share them.
        self._containers = ContainerCache(
            runtime.containers, self._containers_changed, period=config.relist_period
        )
        pulled = PulledImages(config.pulled_images, clock)
        imported = ImportedImages(
            runtime.images,
            config.images_dir,
            catalog_file=config.imported_images,
            on_loaded=self._images_loaded,
        )
        self._images = NodeImages(runtime.images, pulled, imported=imported)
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
        self._prober = Prober(lambda probe, target: check(probe, target, runtime.sessions), clock=clock)
        self._status_checkpoint = StatusCheckpoint(config.status_dir)
        self._allocations = Allocations(config.pods_dir)
        self._cgroups = PodCgroups(config)

        self._container_gc = ContainerGc(
            runtime=runtime.containers, containers=self._containers, over=self._is_over
        )
        self._image_gc = ImageGc(
            settings=config.image_gc,
            board=board,
            images=runtime.images,
            imported=imported,
            pulled=pulled,
            containers=self._containers,
            pods=self._pods,
            events=self.events,
            clock=clock,
        )
        self._evictor = EvictionManager(
            settings=config.eviction,
            board=board,
            total_memory=self._facts.memory,
            pods=self._workers.values,
            meter=UsageMeter(
                runtime=runtime.containers, containers=self._containers, pods_dir=config.pods_dir
            ),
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
            known=self._known,
        )
        self._static = StaticPods(
            config.manifests_dir,
            config.node_name,
            self._reporter,
            cache,
            clock=clock,
            changed=self._static_changed,
            alive=self._is_alive,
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
        )
        self._node_status = self._new_status_loop()
        self._stats = self._new_stats_loop()
        self._gate = PodAdmission(
            config=config,
            status=self._node_status,
            resources=self._resources,
            devices=self.devices,
            pods=cache.pods,
            containers=self._containers,
            workers=self._workers,
            pressure=self._evictor.refuses,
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
            clock=clock,
        )
        self._fence = None if hooks.fence is None else self._new_fence(hooks.fence)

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

    def _new_stats_loop(self) -> StatsLoop:
        summaries = SummaryBuilder(
            node_name=self._config.node_name,
            meter=self.budget,
            network=self._network,
            hardware=lambda: self._hardware,
        )
        return StatsLoop(
            config=self._config,
            board=self._board,
            meter=self.budget,
            runtime=self._runtime.containers,
            containers=self._containers,
            summaries=summaries,
            reporter=self._reporter,
            on_summary=self._hooks.on_summary,
            clock=self._clock,
        )

    def _new_fence(self, ports: FencePorts) -> PodFence:
        folder = (self._config.run_dir or self._config.data_dir).absolute() / "fence" / self._facts.boot_id
        return PodFence(ports, folder=folder, containers=self._containers, events=self.events)

    def _new_worker(self, pod: core_v1.Pod) -> PodWorker:
        memory = WorkerState()
        observer = PodObserver(
            memory,
            containers=self._containers,
            times=self._times,
            network=self._network,
            devices=self._pod_devices,
            free_resources=lambda uid: self._allocations.room(
                uid, self._cache.pods, self._resources.allocatable()
            ),
            pods_dir=self._config.pods_dir,
            boot_id=self._facts.boot_id,
        )
        return PodWorker(
            pod,
            memory,
            observer=observer,
            executor=self._new_executor(memory),
            reports=StatusReports(pod, reporter=self._reporter, checkpoint=self._status_checkpoint),
            prober=self._prober,
            allocations=self._allocations,
            events=self.events,
            clock=self._clock,
        )

    def _new_executor(self, memory: WorkerState) -> PodExecutor:
        """Create the objects that perform the steps of one pod. They share the state of its worker."""
        tokens = PodTokens(self._reporter)
        sandbox_failures = SandboxFailures(memory, events=self.events, clock=self._clock)
        container_failures = ContainerFailures(memory, events=self.events, clock=self._clock)
        network = SandboxNetwork(
            memory,
            node_name=self._config.node_name,
            network=self._network,
            containers=self._containers,
            images=self._images,
            tokens=tokens,
            failures=sandbox_failures,
        )
        volumes = SandboxVolumes(
            memory,
            volumes=self._volumes,
            devices=self._pod_devices,
            network=self._network,
            resources=self._resources,
            containers=self._containers,
            tokens=tokens,
            failures=sandbox_failures,
        )
        images = PodImages(
            images=self._images,
            runtime=self._runtime.images,
            secrets=self._cache.secrets,
            containers=self._containers,
            architecture=self._facts.architecture,
            failures=container_failures,
            events=self.events,
        )
        resizer = Resizer(
            memory,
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
            resizer.fit(pod)
            network.may_attach.set()

        creator = ContainerCreator(
            memory,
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
            memory,
            runtime=self._runtime,
            containers=self._containers,
            network=self._network,
            events=self.events,
        )
        runner = ContainerRunner(
            memory,
            runtime=self._runtime,
            containers=self._containers,
            stopper=stopper,
            pods_dir=self._config.pods_dir,
            events=self.events,
            clock=self._clock,
        )
        cleanup = PodCleanup(
            memory,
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
        """The pods' workers, by uid."""
        return self._workers

    @property
    def stream_handler(self) -> StreamHandler:
        """Serves exec, attach, logs and portforward."""
        return self._streams.serve

    def set_node_ip(self, address: str, other: str) -> None:
        """Go by other addresses from now on (`other` is of the other IP family, "" for none); pods' hostIP follows."""
        self._network.set_addresses(address, other)
        self.system_pods.report()
        self._status_changed.set()
        for worker in self._workers.values():
            worker.wake()

    def set_hardware(self, status: HardwareStatus) -> None:
        """Report the board's health and devices; new figures alone wait for the next stats summary."""
        before = self._hardware
        self._hardware = status
        if before._replace(figures=status.figures) == status:
            return
        self._status_changed.set()
        for kind, (is_true, reason, message) in status.conditions.items():
            if is_true != before.conditions.get(kind, (False,))[0]:
                self.events.node_event(reason, message if is_true else f"{kind} has ended", warning=is_true)

    def set_network_problem(self, problem: str) -> None:
        """Say in the node's conditions and in an event why others do not reach its pods; "": they do."""
        self._network.set_problem(problem)
        self._status_changed.set()
        if problem:
            self.events.node_event("PodCIDRConflict", problem, warning=True)

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._prober.run(), name="prober")
            group.create_task(self._bring_up_network(), name="network")
            for name, loop in self._loops().items():
                group.create_task(keep_running(loop, name), name=name)
            # What runs must be known before anything is decided, or it would be started twice.
            await self._containers.synced.wait()
            self._group = group
            group.create_task(self._static.run(), name="static-pods")
            self._cache.pods.subscribe(self._bound_changed)
            boot_order = start_in_order(
                self._workers.values(),
                self._containers,
                boot_id=self._facts.boot_id,
                services=self._hooks.services_ready,
            )
            group.create_task(boot_order, name="boot-order")
            self._cache.config_maps.subscribe(self._config_map_changed)
            self._cache.resource_claims.subscribe(lambda _old, _new: self._plugins_changed())
            self._cache.secrets.subscribe(self._secret_changed)
            self._cache.trust_bundles.subscribe(self._trust_bundle_changed)
            for storage in (self._cache.csi_drivers, self._cache.attachments):
                storage.subscribe(lambda _old, _new: self._plugins_changed())
            try:
                await asyncio.Event().wait()
            finally:
                self._group = None

    def _loops(self) -> Mapping[str, Loop]:
        """Return what goes on for all pods, by name."""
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
                tell=self.events.node_event,
            ),
            "orphans": self._sweep,
            "plugins": self._plugins.run,
            "volumes": VolumeReclaimer(self._cache, self._reporter).run,
            "eviction": self._evictor.run,
            "image-gc": self._image_gc.run,
            "dead-containers": self._container_gc.run,
            **({"fence": self._fence.run} if self._fence else {}),
        }

    async def shut_down(self, *, grace: float, critical: float) -> None:
        """End the pods, for the machine is being shut down; seconds as in `shutdown.end`."""
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._gate.close(shutdown.REFUSED)
        self._conditions.set_not_ready(shutdown.READY)
        self._status_changed.set()
        workers = tuple(self._workers.values())
        await shutdown.shut_down_pods(workers, grace=grace, critical=min(critical, grace))
        for pod in self._static:
            # They come back with the machine.
            self._status_checkpoint.forget(pod.metadata.uid)

    async def suspend(self, *, grace: float) -> None:
        """Stop the containers within `grace` seconds, for the machine is being shut down; pods go on after its boot."""
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._group = None  # Pods that arrive from now on get no worker.
        self._conditions.set_not_ready(shutdown.READY)
        self._status_changed.set()
        await shutdown.suspend_pods(tuple(self._workers.values()), grace=grace)

    # --- pods ---

    def _bound_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Take a change of the pods that the master has for us; mirrors of our own are none."""
        if new is not None and self._offline_run(new) is not None:
            new = None
        self._pod_changed(pod_from_api(old), pod_from_api(new))

    def _static_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if new is not None:
            self._reporter.adopt(new)
        self._pod_changed(old, new)

    async def _sweep(self) -> None:
        # Before that, what belongs to static pods seems to belong to nobody.
        await self._static.loaded.wait()
        await self._orphans.run()

    def _is_alive(self, uid: str) -> bool:
        worker = self._workers.get(uid)
        return worker is not None and not worker.finished

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            worker = self._workers.get(old.metadata.uid)
            if worker is not None and worker.finished:
                del self._workers[old.metadata.uid]
            elif worker is not None:
                worker.remove()
        if new is None:
            return
        worker = self._workers.get(new.metadata.uid)
        if worker is not None:
            worker.update(new)
        elif self._group is not None:
            worker = self._workers[new.metadata.uid] = self._new_worker(new)
            if self._fence and stops_when_cut_off(new) and new is not self._static.get(key_of(new)):
                self._fence.add(worker)
            work = self._work(worker, late=not self._gate.admit(worker))
            self._group.create_task(work, name=f"pod-{new.metadata.name}")

    async def _work(self, worker: PodWorker, *, late: bool) -> None:
        if late:
            await self._gate.admit_late(worker)
        await worker.run()
        meta = worker.pod.metadata
        # A finished worker stays while the cache still has its pod, lest the pod begin anew.
        current = next((pod for pod in self._cache.pods if pod.metadata.uid == meta.uid), None)
        if current is None:
            self._workers.pop(meta.uid, None)
        self._reporter.forget(meta.uid)
        self._gate.forget(meta.uid)
        self._static.look()
        self._orphans.look()

    def _pods(self) -> Iterator[core_v1.Pod]:
        """Yield all pods that are to be here, begun or not; what has ended needs no image any more."""
        yield from self._static
        yield from self._cache.cron_pods
        yield from (pod for pod in self._cache.pods if not self._is_over(pod.metadata.uid))
        yield from (worker.pod for worker in self._workers.values() if worker.active)

    def _is_over(self, uid: str) -> bool:
        worker = self._workers.get(uid)
        return worker is not None and worker.memory.final

    def _offline_run(self, pod: core_v1.Pod) -> core_v1.Pod | None:
        """Return the offline run that replaces a pod. A pod that already has a worker is never replaced."""
        return None if pod.metadata.uid in self._workers else self._hooks.offline_run(pod)

    def _find_pod(self, key: Key, uid: str) -> core_v1.Pod | None:
        """Return the pod that runs on this node for a pod of the API. An empty `uid` matches any pod."""
        pod = self._cache.pods.get(key) or self._static.get(key)
        if pod is None or (uid and pod.metadata.uid != uid):
            return None
        if is_mirror_pod(pod):
            return self._static.get(key) or pod
        return self._offline_run(pod) or pod

    def _known(self, uid: str) -> bool:
        """Tell whether a pod's things are somebody's business; a finished worker has none left."""
        worker = self._workers.get(uid)
        if worker is not None:
            return not worker.finished
        return any(pod.metadata.uid == uid for pod in self._cache.pods)

    def _containers_changed(self, uid: str) -> None:
        worker = self._workers.get(uid)
        if worker is not None and not worker.finished:
            worker.wake()
        else:
            self._orphans.look()

    # --- what pods use ---

    def _config_map_changed(self, old: core_v1.ConfigMap | None, new: core_v1.ConfigMap | None) -> None:
        self._source_changed(new or old, pod_config_map_names)

    def _secret_changed(self, old: core_v1.Secret | None, new: core_v1.Secret | None) -> None:
        self._source_changed(new or old, pod_secret_names)

    def _trust_bundle_changed(self, _old: Object | None, _new: Object | None) -> None:
        for worker in self._workers.values():
            if any(bundle_projections(worker.pod)):
                worker.sources_changed()

    def _source_changed(self, source: Object | None, used: Callable[[core_v1.Pod], set[str]]) -> None:
        if source is None:
            return
        for worker in self._workers.values():
            near = worker.pod.metadata.namespace == source.metadata.namespace
            if near and source.metadata.name in used(worker.pod):
                worker.sources_changed()

    def _plugins_changed(self) -> None:
        """Report other devices, health or drivers; pods that waited for them need not wait for their back-off."""
        self._status_changed.set()
        for worker in self._workers.values():
            if worker.memory.sandbox or worker.memory.failures:
                worker.sources_changed()
            worker.wake()

    def _images_loaded(self) -> None:
        for worker in self._workers.values():
            worker.retry_images()
        self._status_changed.set()

    def _budget_changed(self, before: BudgetStatus, after: BudgetStatus) -> None:
        self._images.defer_large_pulls(after.pulls_wait)
        self._images_loaded()
        if after.is_over != before.is_over:
            _, reason, message = after.conditions[OVER_BUDGET]
            self.events.node_event(reason, message, warning=after.is_over)

    async def _bring_up_network(self) -> None:
        await self._network.open_pod_network(self._open_network)
        for worker in self._workers.values():
            worker.wake()
        self._status_changed.set()
        self._orphans.look()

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
            await rotation.sweep(self._containers.all(), self._clock())

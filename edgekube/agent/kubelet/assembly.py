"""Creates the kubelet's components, gives each one its dependencies, and lists their loops.

A component receives the components that it uses. Notifications travel in the opposite direction, through
callbacks. These are lambdas, because their receiver can only be created after their sender.
"""

# ruff: noqa: PLW0108 - the lambdas postpone the lookup of a component

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.admission.admitter import PodAdmission
from edgekube.agent.kubelet.admission.conflicts import has_conflict
from edgekube.agent.kubelet.changes import ChangeRouter
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.loops import OnDemand
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.containers.garbage_collection import ContainerGc
from edgekube.agent.kubelet.containers.log_rotation import rotate_logs
from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.eviction.image_garbage_collection import ImageGc
from edgekube.agent.kubelet.eviction.manager import EvictionManager
from edgekube.agent.kubelet.eviction.pull_guard import PullGuard
from edgekube.agent.kubelet.eviction.signals import UsageMeter
from edgekube.agent.kubelet.images.imported import ImportedImages
from edgekube.agent.kubelet.images.manager import NodeImages
from edgekube.agent.kubelet.images.pull_records import PulledImages
from edgekube.agent.kubelet.images.pushed import PushedImages
from edgekube.agent.kubelet.known_pods import KnownPods
from edgekube.agent.kubelet.kubelet import Kubelet, KubeletHooks
from edgekube.agent.kubelet.log.files import Rotation
from edgekube.agent.kubelet.metrics.activity import KubeletActivity
from edgekube.agent.kubelet.metrics.report import MetricsReporter
from edgekube.agent.kubelet.metrics.storage import StorageMeter
from edgekube.agent.kubelet.missing_disks import MissingDisks
from edgekube.agent.kubelet.offline.boot_order import start_in_order
from edgekube.agent.kubelet.offline.fencing import PodFence
from edgekube.agent.kubelet.orphans import OrphanCleaner
from edgekube.agent.kubelet.plugins.manager import PluginManager
from edgekube.agent.kubelet.pod.allocation import Allocations
from edgekube.agent.kubelet.pod.cgroups import PodCgroups
from edgekube.agent.kubelet.pod.container_spec import ContainerSpecBuilder, pod_cgroup
from edgekube.agent.kubelet.pod.factory import WorkerFactory
from edgekube.agent.kubelet.pod.pod_devices import PodDevices
from edgekube.agent.kubelet.pod.start_checks import StartChecks
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.kubelet.pod.timings import PodTimings
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.pod_workers import PodWorkers
from edgekube.agent.kubelet.probes.check import check
from edgekube.agent.kubelet.probes.prober import Prober
from edgekube.agent.kubelet.reboot import Rebooter, reboot_command
from edgekube.agent.kubelet.static_pods.source import MirrorReporter, StaticPods
from edgekube.agent.kubelet.static_pods.system_pods import METRICS, SystemPods
from edgekube.agent.kubelet.status.allocatable import NodeResources
from edgekube.agent.kubelet.status.budget import BudgetMeter
from edgekube.agent.kubelet.status.hardware import HardwareState
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.status.node_status import NodeBuilder, NodeConditions, NodeStatusLoop
from edgekube.agent.kubelet.status.preflight_conditions import memory_cgroup_problem
from edgekube.agent.kubelet.status.stats import StatsLoop, SummaryBuilder
from edgekube.agent.kubelet.streams import StreamServer
from edgekube.agent.kubelet.volume_inventory import InventoryReporter
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.kubelet.volumes.reclaim import VolumeReclaimer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import Reporter
from edgekube.api.edge.board_annotations import REBOOT_FAILURE_ANNOTATION
from edgekube.api.resource import Key
from edgekube.client.control.recorded_times import RecordedTimes
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import Board
from edgekube.host.network.base import OpenNetwork
from edgekube.host.runtime.base import ContainerRuntime
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.lib.aio import Loop
from edgekube.lib.clock import Clock
from edgekube.lib.supervisor import Component, Restart
from edgekube.protocol.wire import LocalVolumeReport

if TYPE_CHECKING:
    from edgekube.agent.kubelet.gate_pod import GatePod
    from edgekube.agent.kubelet.local_volumes.manager import LocalVolumes
    from edgekube.agent.kubelet.rollouts.manager import PodRollouts


class KubeletAssembly:
    """Creates each component once, when another one first needs it. No component receives this object.

    Tests use `clock` and `tmpfs` to run in virtual time and without mounts.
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
        self._tmpfs = tmpfs
        self._reporter = reporter
        self._pod_reporter = MirrorReporter(reporter, cache)
        self._status_changed = asyncio.Event()
        self._rollouts = OnDemand(self._new_rollouts)
        self._local_volumes = OnDemand(self._new_local_volumes)
        self._network = NetworkState(config.node_ip, config.other_ip, reported_ips=self._reported_ips)
        self._resources = NodeResources(config=config, board=board, facts=self._facts)
        self._pulled = PulledImages(config.pulled_images, clock)
        self._freezer = Freezer(config.cgroup_mount)
        self._status_checkpoint = StatusCheckpoint(config.status_dir)
        self._allocations = Allocations(config.pods_dir)
        self._timings = PodTimings()

    def build(self) -> Kubelet:
        """Create the kubelet, without starting it."""
        return Kubelet(
            workers=self._workers,
            events=self._events,
            budget=self._budget,
            devices=self._devices,
            system_pods=self._system_pods,
            pod_workers=self._pod_workers,
            static=self._static,
            admission=self._admission,
            status_checkpoint=self._status_checkpoint,
            network=self._network,
            etc_files=self._volumes.etc_files,
            hardware=self._hardware,
            conditions=self._conditions,
            status_changed=self._status_changed,
            stream_handler=self._streams.serve,
            annotate=self._node_status.annotate,
            run_gate_pod=lambda: self._gate_pod.run(),
            loops=self._loops(),
        )

    def _loops(self) -> Sequence[Component]:
        pods = self._pod_workers
        return (
            Component("thaw", self._thaw_pods, restart=Restart.ON_FAILURE),
            Component("network", self._bring_up_network, restart=Restart.ON_FAILURE),
            Component("containers", self._containers.run),
            Component("pods", pods.run, after=self._containers.synced.wait),
            Component("static-pods", self._static.run, after=pods.started.wait),
            Component("probes", self._prober.run),
            Component("rollouts", self._rollouts.run),
            Component("local-volumes", self._local_volumes.run, after=pods.loaded.wait),
            Component("images", self._imported.run),
            Component("logs", self._new_log_rotation()),
            Component("node-status", self._node_status.run),
            Component("stats", partial(self._system_pods.run, METRICS, self._stats.run)),
            Component("reboot", self._rebooter.run),
            # Until the static pods are loaded, their containers and files would look like orphans.
            Component("orphans", self._orphans.run, after=self._static.loaded.wait),
            Component("released-volumes", VolumeReclaimer(self._cache, self._reporter).run),
            Component("volume-inventory", self._inventory.run, after=pods.loaded.wait),
            Component("missing-disks", self._missing_disks.run, after=pods.started.wait),
            Component("eviction", self._evictor.run),
            Component("image-gc", self._image_gc.run),
            Component("dead-containers", self._container_gc.run),
            *([Component("plugins", self._plugins.run)] if self._config.root_dir else []),
            *([Component("fence", self._fence.run)] if self._fence else []),
        )

    async def _thaw_pods(self) -> None:
        self._freezer.thaw_all(self._config.cgroup_root)

    async def _bring_up_network(self) -> None:
        await self._network.open_pod_network(self._open_network)
        self._changes.network_opened()

    # The set of pods.

    @cached_property
    def _pod_workers(self) -> PodWorkers:
        return PodWorkers(
            workers=self._workers,
            cache=self._cache,
            static=self._static,
            known=self._known,
            reporter=self._pod_reporter,
            status_checkpoint=self._status_checkpoint,
            admission=self._admission,
            fence=self._fence,
            rollouts=self._rollouts,
            new_worker=self._worker_factory.create,
            start_in_order=partial(
                start_in_order,
                self._workers.values(),
                self._containers,
                boot_id=self._facts.boot_id,
                services=self._hooks.services_ready,
            ),
            on_finished=self._changes.pod_finished,
        )

    @cached_property
    def _known(self) -> KnownPods:
        return KnownPods(
            cache=self._cache,
            static=self._static,
            workers=self._workers,
            containers=self._containers,
            rollouts=self._rollouts,
            offline_run=self._hooks.offline_run,
        )

    @cached_property
    def _changes(self) -> ChangeRouter:
        return ChangeRouter(
            cache=self._cache,
            workers=self._workers,
            images=self._images,
            freezer=self._freezer,
            orphans=self._orphans,
            rollouts=self._rollouts,
            local_volumes=self._local_volumes,
            reporter=self._reporter,
            events=self._events,
            status_changed=self._status_changed,
        )

    @cached_property
    def _static(self) -> StaticPods:
        return StaticPods(
            self._config.manifests_dir,
            self._config.node_name,
            self._reporter,
            self._cache,
            clock=self._clock,
            changed=lambda old, new: self._pod_workers.static_changed(old, new),
            alive=lambda uid: self._known.is_alive(uid),
            problems=self._hooks.problems,
        )

    @cached_property
    def _gate_pod(self) -> "GatePod":
        from edgekube.agent.kubelet.gate_pod import GatePod  # noqa: PLC0415 - imported on first use

        return GatePod(
            config=self._config,
            images=self._runtime.images,
            network=self._network,
            pod_workers=self._pod_workers,
            workers=self._workers,
        )

    @cached_property
    def _system_pods(self) -> SystemPods:
        return SystemPods(
            config=self._config,
            reporter=self._pod_reporter,
            static=self._static,
            network=self._network,
            clock=self._clock,
        )

    @cached_property
    def _admission(self) -> PodAdmission:
        return PodAdmission(
            config=self._config,
            status=self._node_status,
            resources=self._resources,
            devices=self._devices,
            cache=self._cache,
            containers=self._containers,
            workers=self._workers,
            pressure=self._evictor.check_admission,
            events=self._events,
        )

    @cached_property
    def _fence(self) -> PodFence | None:
        if self._hooks.fence is None:
            return None
        folder = (self._config.run_dir or self._config.data_dir).absolute() / "fence" / self._facts.boot_id
        return PodFence(
            self._hooks.fence,
            folder=folder,
            containers=self._containers,
            events=self._events,
            errors=self._cache.errors,
        )

    def _new_rollouts(self) -> "PodRollouts":
        from edgekube.agent.kubelet.rollouts.manager import PodRollouts  # noqa: PLC0415 - imported on first use

        return PodRollouts(
            file=self._config.switches,
            cache=self._cache,
            workers=self._workers,
            containers=self._containers,
            images=self._images,
            devices=self._devices,
            admission=self._admission,
            checks=self._start_checks,
            events=self._events,
            boot_id=self._facts.boot_id,
            clock=self._clock,
            is_clock_trusted=self._hooks.is_clock_trusted,
            reaches_server=self._hooks.reaches_server,
        )

    # The components that the pod workers share.

    @cached_property
    def _worker_factory(self) -> WorkerFactory:
        return WorkerFactory(
            is_server_starting=self._hooks.is_server_starting,
            config=self._config,
            cache=self._cache,
            containers=self._containers,
            network=self._network,
            pod_devices=self._pod_devices,
            resources=self._resources,
            allocations=self._allocations,
            prober=self._prober,
            reporter=self._reporter,
            status_checkpoint=self._status_checkpoint,
            events=self._events,
            timings=self._timings,
            clock=self._clock,
            times=RecordedTimes(self._clock, asyncio.get_running_loop().time),
            facts=self._facts,
            runtime=self._runtime,
            images=self._images,
            specs=self._specs,
            volumes=self._volumes,
            cgroups=self._cgroups,
            pod_reporter=self._pod_reporter,
            has_conflict=partial(
                has_conflict, workers=self._workers, containers=self._containers, cache=self._cache
            ),
            on_status=self._changes.pod_status_changed,
        )

    @cached_property
    def _containers(self) -> ContainerCache:
        return ContainerCache(
            self._runtime.containers,
            lambda uid: self._changes.containers_changed(uid),
            period=self._config.relist_period,
        )

    @cached_property
    def _imported(self) -> ImportedImages:
        return ImportedImages(
            self._runtime.images,
            self._config.images_dir,
            catalog_file=self._config.imported_images,
            pods=lambda: self._known.image_users_if_loaded(),
            on_loaded=lambda: self._changes.images_loaded(),
            problems=self._hooks.problems,
        )

    @cached_property
    def _images(self) -> NodeImages:
        return NodeImages(
            self._runtime.images,
            self._pulled,
            imported=self._imported,
            pushed=PushedImages(self._cache.pushed_images),
            guard=self._pull_guard.run,
        )

    @cached_property
    def _pull_guard(self) -> PullGuard:
        return PullGuard(
            settings=self._config.eviction,
            board=self._board,
            images=self._runtime.images,
            pulled=self._pulled,
            delete_unused=lambda: self._image_gc.delete_unused(),
        )

    @cached_property
    def _devices(self) -> DeviceManager:
        return DeviceManager(
            self._config, lambda: self._changes.plugins_changed(), prepare_claimed=self._hooks.prepare_claimed
        )

    @cached_property
    def _plugins(self) -> PluginManager:
        return PluginManager(self._config, self._devices, changed=lambda: self._changes.plugins_changed())

    @cached_property
    def _pod_devices(self) -> PodDevices:
        return PodDevices(
            devices=self._devices,
            dra=self._plugins.dra,
            claims=self._cache.resource_claims,
            node_name=self._config.node_name,
            boot_id=self._facts.boot_id,
        )

    @cached_property
    def _volumes(self) -> VolumeManager:
        return VolumeManager(
            self._config,
            self._cache,
            clock=self._clock,
            tmpfs=os.geteuid() == 0 if self._tmpfs is None else self._tmpfs,
            drivers=self._plugins.drivers,
            boot_id=self._facts.boot_id,
            changed=self._status_changed.set,
            report_expansion=lambda pod, report: self._changes.report_expansion(pod, report),
            guard=self._local_volumes.load,
            certificates=PodCertificates(self._reporter.pod_certificate),
        )

    @cached_property
    def _missing_disks(self) -> MissingDisks:
        return MissingDisks(
            disks=self._volumes.host_disks,
            workers=self._workers,
            containers=self._containers,
            problems=self._hooks.problems,
        )

    @cached_property
    def _inventory(self) -> InventoryReporter:
        return InventoryReporter(
            self._config, self._cache.local_volumes, send=self._reporter.volume_inventory
        )

    def _report_volume(self, report: LocalVolumeReport) -> None:
        self._reporter.local_volume_status(report)
        self._inventory.observe(report)

    def _new_local_volumes(self) -> "LocalVolumes":
        from edgekube.agent.kubelet import standby_images  # noqa: PLC0415 - imported on first use
        from edgekube.agent.kubelet.local_volumes import base, manager, users  # noqa: PLC0415 - imported on first use

        new_features = self._hooks.volume_features
        features = new_features(self._freezer, self._budget) if new_features else base.VolumeFeatures()
        tasks = (
            *features.tasks,
            standby_images.image_task(self._images, self._cache.secrets, checks=self._start_checks),
        )
        return manager.LocalVolumes(
            self._config,
            self._cache.local_volumes,
            eviction_bytes=self._evictor.threshold_bytes,
            users=users.VolumeUsers(
                config=self._config,
                claims=self._cache.claims,
                workers=self._workers,
                containers=self._containers,
                runtime=self._runtime.containers,
            ),
            features=replace(features, tasks=tasks),
            send=self._report_volume,
            confirm_copy=self._reporter.confirm_copy,
            is_in_sync=self._hooks.is_in_sync,
            boot_id=self._facts.boot_id,
        )

    @cached_property
    def _start_checks(self) -> StartChecks:
        return StartChecks(
            config=self._config, runtime=self._runtime, runtime_classes=self._cache.runtime_classes
        )

    @cached_property
    def _specs(self) -> ContainerSpecBuilder:
        return ContainerSpecBuilder(
            checks=self._start_checks,
            config=self._config,
            facts=self._facts,
            cache=self._cache,
            volumes=self._volumes,
            devices=self._pod_devices,
            network=self._network,
            resources=self._resources,
            memory_cgroup_problem=memory_cgroup_problem(self._board.condition_failures()),
        )

    @cached_property
    def _prober(self) -> Prober:
        return Prober(
            lambda probe, target: check(probe, target, self._runtime.sessions),
            clock=self._clock,
            until_thawed=self._freezer.until_thawed,
        )

    @cached_property
    def _cgroups(self) -> PodCgroups:
        return PodCgroups(
            self._config, cpus=self._facts.cpus, max_pids=self._board.stats(sensors=False).processes_limit
        )

    # Cleanup and eviction.

    @cached_property
    def _container_gc(self) -> ContainerGc:
        return ContainerGc(
            runtime=self._runtime.containers,
            containers=self._containers,
            is_terminated=self._known.is_terminated,
            errors=self._cache.errors,
        )

    @cached_property
    def _image_gc(self) -> ImageGc:
        return ImageGc(
            errors=self._cache.errors,
            settings=self._config.image_gc,
            board=self._board,
            images=self._runtime.images,
            imported=self._imported,
            pulled=self._pulled,
            pushed=self._images.pushed,
            handovers=self._images.handovers,
            containers=self._containers,
            pods=self._known.image_users_if_loaded,
            events=self._events,
            clock=self._clock,
        )

    @cached_property
    def _evictor(self) -> EvictionManager:
        return EvictionManager(
            settings=self._config.eviction,
            board=self._board,
            total_memory=self._facts.memory,
            pods=self._workers.values,
            meter=self._new_usage_meter(),
            errors=self._cache.errors,
            containers_synced=self._containers.synced,
            events=self._events,
            is_pulling=self._pull_guard.is_pulling,
            request_volume_space=lambda: (
                any(self._cache.local_volumes) and self._local_volumes.load().request_space()
            ),
            reclaim=(self._container_gc.delete_unused, self._image_gc.delete_unused),
            changed=self._status_changed.set,
        )

    @cached_property
    def _orphans(self) -> OrphanCleaner:
        return OrphanCleaner(
            config=self._config,
            runtime=self._runtime.containers,
            containers=self._containers,
            network=self._network,
            volumes=self._volumes,
            dra=self._plugins.dra,
            status_checkpoint=self._status_checkpoint,
            pods_synced=self._cache.pods.synced,
            known=self._known.is_known,
        )

    def _new_usage_meter(self) -> UsageMeter:
        cgroups = Cgroups(self._config.cgroup_mount)
        return UsageMeter(
            pids_of=lambda pod: cgroups.processes(path) if (path := pod_cgroup(self._config, pod)) else (),
            runtime=self._runtime.containers,
            containers=self._containers,
            pods_dir=self._config.pods_dir,
            errors=self._cache.errors,
        )

    def _new_log_rotation(self) -> Loop:
        rotation = Rotation(
            self._runtime.sessions,
            max_bytes=self._config.log_max_bytes,
            max_files=self._config.log_max_files,
            dropped=self._hooks.on_log_dropped,
        )
        return partial(
            rotate_logs,
            rotation,
            self._containers,
            config=self._config,
            errors=self._cache.errors,
            clock=self._clock,
        )

    # Status, events and metrics.

    @cached_property
    def _budget(self) -> BudgetMeter:
        return BudgetMeter(
            config=self._config,
            nodes=self._cache.nodes,
            boot_id=self._facts.boot_id,
            clock=self._clock,
            changed=lambda old, new: self._changes.budget_changed(old, new),
            beyond_lan=self._hooks.bytes_beyond_lan,
        )

    @cached_property
    def _events(self) -> EventRecorder:
        return EventRecorder(
            self._reporter, self._config.node_name, is_over_budget=lambda: self._budget.status.is_over
        )

    @cached_property
    def _hardware(self) -> HardwareState:
        return HardwareState(events=self._events, changed=self._status_changed.set)

    @cached_property
    def _conditions(self) -> NodeConditions:
        return NodeConditions(
            board=self._board,
            network=self._network,
            budget=self._budget,
            hardware=lambda: self._hardware.status,
            pressure=lambda: self._evictor.conditions,
            containers_problem=self._containers.problem,
        )

    @cached_property
    def _node_status(self) -> NodeStatusLoop:
        builder = NodeBuilder(
            config=self._config,
            facts=self._facts,
            network=self._network,
            resources=self._resources,
            devices=self._devices,
            plugins=self._plugins,
            volumes=self._volumes,
            hardware=lambda: self._hardware.status,
        )
        return NodeStatusLoop(
            config=self._config,
            builder=builder,
            node_conditions=self._conditions,
            runtime=self._runtime,
            nodes=self._cache.nodes,
            reporter=self._reporter,
            events=self._events,
            changed=self._status_changed,
            clock=self._clock,
        )

    @cached_property
    def _stats(self) -> StatsLoop:
        return StatsLoop(
            config=self._config,
            board=self._board,
            meter=self._budget,
            runtime=self._runtime.containers,
            containers=self._containers,
            summaries=self._new_summary_builder(),
            reporter=self._reporter,
            on_summary=self._hooks.on_summary,
            clock=self._clock,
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
            meter=self._budget,
            network=self._network,
            hardware=lambda: self._hardware.status,
        )

    def _reported_ips(self) -> list[str]:
        node = self._cache.nodes.get(Key("", self._config.node_name))
        addresses = () if node is None else node.status.addresses
        return [each.address for each in addresses if each.type == "InternalIP"]

    # Requests from users.

    @cached_property
    def _streams(self) -> StreamServer:
        return StreamServer(
            config=self._config,
            find_pod=self._known.find,
            system_log=self._system_pods.log_of,
            containers=self._containers,
            sessions=self._runtime.sessions,
            network=self._network,
            status_checkpoint=self._status_checkpoint,
            metrics=self._new_metrics_reporter().report,
            archives=lambda request, stream: self._local_volumes.load().serve_archive(request, stream),
            clock=self._clock,
        )

    @cached_property
    def _rebooter(self) -> Rebooter:
        return Rebooter(
            self._cache.nodes,
            self._config.node_name,
            boot_id=self._facts.boot_id,
            command=reboot_command(),
            failure_file=(self._config.run_dir or self._config.data_dir) / "failed-reboot",
            record_event=self._events.node_event,
            report_failure=partial(self._node_status.annotate, REBOOT_FAILURE_ANNOTATION),
        )

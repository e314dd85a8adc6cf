"""
The kubelet part of the agent: a worker for each pod in the cluster cache, and what they share.

`Kubelet(...).run()` works until cancelled; containers run on, and the next agent takes them up.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from edgekube.api.pod_references import pod_config_map_names, pod_secret_names
from edgekube.api.resource import Object, key_of
from edgekube.api.types import core_v1
from edgekube.board.base import Board
from edgekube.control.cluster_cache import ClusterCache
from edgekube.control.cut_off import stops_when_cut_off
from edgekube.control.recorded_times import RecordedTimes
from edgekube.control.reporter import Reporter
from edgekube.control.trust_bundles import bundle_projections
from edgekube.lib.aio import Loop, keep_running
from edgekube.lib.clock import Clock
from edgekube.network.base import NetworkError, PodNetwork
from edgekube.node import shutdown
from edgekube.node.budget import BudgetMeter
from edgekube.node.check_conditions import memory_cgroup_problem
from edgekube.node.config import KubeletConfig
from edgekube.node.container_cache import ContainerCache
from edgekube.node.container_gc import ContainerGc
from edgekube.node.devices import DeviceManager
from edgekube.node.eviction.manager import EvictionManager
from edgekube.node.image_commands import ImageCommands
from edgekube.node.image_gc import ImageGc
from edgekube.node.imported_images import ImportedImages
from edgekube.node.kubelet_context import HardwareStatus, KubeletContext
from edgekube.node.log.files import Rotation
from edgekube.node.node_images import NodeImages
from edgekube.node.offline.boot_order import start_in_order
from edgekube.node.offline.fencing import FencePorts, PodFence
from edgekube.node.orphans import OrphanCleaner
from edgekube.node.plugins.manager import PluginManager
from edgekube.node.pod.allocation import Allocations
from edgekube.node.pod.status_checkpoint import StatusCheckpoint
from edgekube.node.pod.worker import PodWorker
from edgekube.node.pod_admission import PodAdmission
from edgekube.node.pod_cgroups import PodCgroups
from edgekube.node.probes.check import ProbeResult, ProbeTarget, check
from edgekube.node.probes.prober import Prober
from edgekube.node.pulled_images import PulledImages
from edgekube.node.reboot import reboot_command, reboot_on_request
from edgekube.node.static_pod_manifest import pod_from_api
from edgekube.node.static_pods import MirrorReporter, StaticPods
from edgekube.node.stats import StatsLoop
from edgekube.node.status import NodeStatusLoop
from edgekube.node.streams import StreamServer
from edgekube.node.system_pods import METRICS, SystemPods
from edgekube.node.volumes.manager import VolumeManager
from edgekube.node.volumes.pod_certificates import PodCertificates
from edgekube.node.volumes.reclaim import VolumeReclaimer
from edgekube.runtime.base import ContainerRuntime
from edgekube.transport.base import StreamHandler

log = logging.getLogger(__name__)

OpenNetwork = Callable[[], Awaitable[PodNetwork]]
"""Waits until the node's pod CIDR is known and returns the network; raises NetworkError to be asked again."""
RETRY_NETWORK = 5.0


class Kubelet:
    """All pods of this node. `clock` and `tmpfs` are for tests: virtual time, no mounts."""

    def __init__(
        self, *, cache: ClusterCache, reporter: Reporter, runtime: ContainerRuntime, network: OpenNetwork, board: Board,
        config: KubeletConfig, clock: Clock = time.time, tmpfs: bool | None = None,
    ) -> None:  # fmt: skip
        self._cache, self._runtime, self._config, self._clock = cache, runtime, config, clock
        self._open_network = network
        self._workers: dict[str, PodWorker] = {}
        self._group: asyncio.TaskGroup | None = None

        async def checker(probe: core_v1.Probe, target: ProbeTarget) -> ProbeResult:
            return await check(probe, target, runtime.sessions)

        pulled = PulledImages(config.pulled_images, clock)
        imported = ImportedImages(
            runtime.images,
            config.images_dir,
            catalog_file=config.imported_images,
            on_loaded=self._images_loaded,
        )
        self._reporter = MirrorReporter(reporter, cache)
        self.devices = DeviceManager(config, self._plugins_changed)
        plugins, facts = PluginManager(config, self.devices, changed=self._plugins_changed), board.facts()
        self._context = KubeletContext(
            config=config, cache=cache, reporter=self._reporter, runtime=runtime, facts=facts, plugins=plugins, clock=clock,
            times=RecordedTimes(clock, asyncio.get_running_loop().time),
            containers=ContainerCache(runtime.containers, self._containers_changed, period=config.relist_period),
            images=NodeImages(runtime.images, pulled, imported=imported),
            volumes=VolumeManager(
                config, cache, clock=clock, tmpfs=os.geteuid() == 0 if tmpfs is None else tmpfs, drivers=plugins.drivers,
                boot_id=facts.boot_id, changed=lambda: self._node_status.look(),  # noqa: PLW0108 - made below
                certificates=PodCertificates(self._reporter.pod_certificate),
            ),
            prober=Prober(checker, clock=clock), status_checkpoint=StatusCheckpoint(config.status_dir),
            allocations=Allocations(config.pods_dir), cgroups=PodCgroups(config), devices=self.devices,
        )  # fmt: skip
        self._context.memory_cgroup_problem = memory_cgroup_problem(board.condition_failures())
        self._dead = ContainerGc(self._context, self._is_over)
        self._collector = ImageGc(self._context, board, self._pods, pulled)
        self._evictor = EvictionManager(
            self._context, board, self._workers.values, changed=self._pressures_changed,
            reclaim=(self._dead.delete_unused, self._collector.delete_unused),
        )  # fmt: skip
        self._static = StaticPods(
            config.manifests_dir, config.node_name, self._reporter, cache, clock=clock,
            changed=self._static_changed, alive=self._is_alive,
        )  # fmt: skip
        self._context.static_pod = self._static.get
        self.system_pods = SystemPods(self._context, self._reporter, self._static)
        self._context.system_log = self.system_pods.log_of
        self._node_status = NodeStatusLoop(self._context, board, true=lambda: self._evictor.conditions)
        self.image_commands = ImageCommands(
            runtime.images,
            imported,
            pods=self._pods,
            containers=self._context.containers.all,
            on_removed=self._node_status.look,
        )
        self._context.allocatable = self._node_status.allocatable
        self._gate = PodAdmission(self._context, self._node_status, self._workers, self._evictor.refuses)
        self.meter = BudgetMeter(self._context, self._images_loaded)
        self._stats = StatsLoop(self._context, board, meter=self.meter)
        self._orphans = OrphanCleaner(self._context, self._known)
        self._streams = StreamServer(self._context)
        self._fence: PodFence | None = None
        self.services_ready: asyncio.Event | None = None
        """What pods wait for after a boot."""

    @property
    def context(self) -> KubeletContext:
        """What the kubelet's parts share."""
        return self._context

    @property
    def workers(self) -> Mapping[str, PodWorker]:
        """The pods' workers, by uid."""
        return self._workers

    def enable_fencing(self, ports: FencePorts) -> None:
        """Honour `when-cut-off: stop`; call before `run`."""
        self._fence = PodFence(self._context, ports)

    @property
    def stream_handler(self) -> StreamHandler:
        """Serves exec, attach, logs and portforward."""
        return self._streams.serve

    def set_node_ip(self, address: str, other: str) -> None:
        """Go by other addresses from now on (`other` is of the other IP family, "" for none); pods' hostIP follows."""
        self._context.config = replace(self._context.config, node_ip=address, other_ip=other)
        self.system_pods.report()
        self._node_status.look()
        for worker in self._workers.values():
            worker.wake()

    def set_hardware(self, status: HardwareStatus) -> None:
        """Report the board's health and devices; new figures alone wait for the next stats summary."""
        before, self._context.hardware = self._context.hardware, status
        if before._replace(figures=status.figures) == status:
            return
        self._node_status.look()
        for kind, (is_true, reason, message) in status.conditions.items():
            if is_true != before.conditions.get(kind, (False,))[0]:
                self._context.tell(reason, message if is_true else f"{kind} has ended", warning=is_true)

    def set_network_problem(self, problem: str) -> None:
        """Say in the node's conditions and in an event why others do not reach its pods; "": they do."""
        self._context.network_problem = problem
        self._node_status.look()
        if problem:
            self._context.tell("PodCIDRConflict", problem, warning=True)

    async def run(self) -> None:
        """Work until cancelled."""
        host = self._context
        async with asyncio.TaskGroup() as group:
            group.create_task(host.prober.run(), name="prober")
            group.create_task(self._bring_up_network(), name="network")
            for name, loop in self._loops().items():
                group.create_task(keep_running(loop, name), name=name)
            # What runs must be known before anything is decided, or it would be started twice.
            await host.containers.synced.wait()
            self._group = group
            group.create_task(self._static.run(), name="static-pods")
            self._cache.pods.subscribe(self._bound_changed)
            group.create_task(
                start_in_order(host, self._workers.values(), services=self.services_ready), name="boot-order"
            )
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
        host = self._context
        return {
            "containers": host.containers.run,
            "images": host.images.imported.run,
            "logs": self._rotate_logs,
            "node-status": self._node_status.run,
            "stats": partial(self.system_pods.run, METRICS, self._stats.run),
            "reboot": partial(
                reboot_on_request,
                self._cache.nodes,
                self._config.node_name,
                boot_id=host.facts.boot_id,
                command=reboot_command(),
                tell=host.tell,
            ),
            "orphans": self._sweep,
            "plugins": host.plugins.run,
            "volumes": VolumeReclaimer(self._cache, host.reporter).run,
            "eviction": self._evictor.run,
            "image-gc": self._collector.run,
            "dead-containers": self._dead.run,
            **({"fence": self._fence.run} if self._fence else {}),
        }

    async def shut_down(self, *, grace: float, critical: float) -> None:
        """End the pods, for the machine is being shut down; seconds as in `shutdown.end`."""
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._gate.closed = shutdown.REFUSED
        self._node_status.trouble = shutdown.READY
        self._node_status.look()
        workers = tuple(self._workers.values())
        await shutdown.shut_down_pods(workers, grace=grace, critical=min(critical, grace))
        for pod in self._static:
            # They come back with the machine.
            self._context.status_checkpoint.forget(pod.metadata.uid)

    async def suspend(self, *, grace: float) -> None:
        """Stop the containers within `grace` seconds, for the machine is being shut down; pods go on after its boot."""
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._group = None  # Pods that arrive from now on get no worker.
        self._node_status.trouble = shutdown.READY
        self._node_status.look()
        await shutdown.suspend_pods(tuple(self._workers.values()), grace=grace)

    # --- pods ---

    def _bound_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Take a change of the pods that the master has for us; mirrors of our own are none."""
        if new is not None and self._context.offline_run(new) is not None:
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
            worker = self._workers[new.metadata.uid] = PodWorker(self._context, new)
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

    def _pressures_changed(self) -> None:
        self._node_status.look()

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
        self._node_status.look()
        for worker in self._workers.values():
            if worker.memory.sandbox or worker.memory.failures:
                worker.sources_changed()
            worker.wake()

    def _images_loaded(self) -> None:
        for worker in self._workers.values():
            worker.retry_images()
        self._node_status.look()

    async def _bring_up_network(self) -> None:
        while self._context.network is None:
            try:
                self._context.network = await self._open_network()
            except NetworkError as error:
                log.warning("cannot set up the pod network, retrying: %s", error)
                await asyncio.sleep(RETRY_NETWORK)
        for worker in self._workers.values():
            worker.wake()
        self._node_status.look()
        self._orphans.look()

    async def _rotate_logs(self) -> None:
        config = self._config
        rotation = Rotation(
            self._runtime.sessions,
            max_bytes=config.log_max_bytes,
            max_files=config.log_max_files,
            dropped=self._context.on_log_dropped,
        )
        while True:
            await asyncio.sleep(config.log_period)
            await rotation.sweep(self._context.containers.all(), self._clock())

"""Runs a control plane that can be stopped and restored, with the real list of problems."""

import asyncio
import math
import time
from dataclasses import replace
from functools import cache

from edgekube.api.edge.problems import SILENCES
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.schema import Schemas
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.typed import Client
from edgekube.server.checks.all_checks import ObjectChecks
from edgekube.server.health.monitor import ProblemMonitor
from edgekube.server.health.unclaimed_data import unclaimed_data_check
from edgekube.server.health.unused_data import unused_data_check
from edgekube.server.health.volumes import VolumeSummaryController
from edgekube.server.health.workloads import WorkloadController
from edgekube.testing.transport import MemoryBroker
from tests.support.simulated_cluster import Cluster, end
from tests.support.simulation.determinism import now
from tests.support.simulation.volumes.backups import Backups

schemas = cache(Schemas.load)


class LossyBroker(MemoryBroker):
    """A broker whose connections lose all messages for a while before both ends notice the failure."""

    def __init__(self, detection_seconds):
        super().__init__()
        self._detection_seconds = detection_seconds
        self._broken = {}

    def block(self, name):
        self.refused_clients.add(name)
        if client := self._clients.pop(name, None):
            timer = asyncio.get_running_loop().call_later(self._detection_seconds, self._close, name)
            self._broken[name] = (client, timer)

    def unblock(self, name):
        self.refused_clients.discard(name)
        if name in self._broken:
            self._close(name)

    def route(self, sender, message):
        if sender not in self._broken:
            super().route(sender, message)

    def _close(self, name):
        client, timer = self._broken.pop(name)
        timer.cancel()
        client.connection_lost()
        self._publish_will(client)


class Server(Cluster):
    def __init__(self, folder, broker, records, *, on_failover=None):
        self.store = MemoryStore(records)
        super().__init__(ApiServer(self.store, schemas(), ApiServerConfig()), folder, broker)
        self.up_since = math.inf
        self.backups = Backups()
        self._on_failover = on_failover
        self.lock = asyncio.Lock()
        """Is held while the server is down, and while the owner uses the API."""

    @property
    def is_up(self):
        return self.up_since < math.inf

    def clock(self):
        return time.time()

    def new_controllers(self, options):
        objects = ObjectChecks(self.client, self.informers)
        workloads = WorkloadController(self.informers)
        self.volumes = VolumeSummaryController(self.informers, copy_ages=options.copy_ages)
        backups = self.backups.new_controller(self.client, self.informers)
        if self._on_failover:
            failovers = self.informers.of(core.EVENTS, fields="reason=VolumeFailover")
            failovers.subscribe(lambda _old, event: event and self._on_failover(event))
        self.monitor = ProblemMonitor(
            [
                *self.dashboard.checks(),
                self.volumes.check(),
                unclaimed_data_check(self.informers),
                workloads.check(),
                unused_data_check(self.informers),
                *objects.checks(),
            ],
            self.informers.of(core.CONFIG_MAPS, fields=f"metadata.name={SILENCES}"),
        )
        options = replace(
            options,
            scheme=self.api.scheme,
            problems=objects.reported,
            on_object_change=objects.inspector.observe,
        )
        return [*super().new_controllers(options), objects, workloads, self.volumes, backups, self.monitor]

    async def boot(self):
        self._api_task = asyncio.create_task(self.api.run())
        await self.api.ready.wait()
        self.broker.start()
        self.start()
        await asyncio.sleep(1)
        self.up_since = now()

    async def halt(self):
        self.up_since = math.inf
        self.broker.stop()
        await end(self.tasks)
        await end([self._api_task])

    async def boot_from(self, store):
        self.store = store
        self.api = ApiServer(store, schemas(), ApiServerConfig())
        self.client = Client(self.api.local(User("admin", (MASTERS,))))
        await self.boot()

    async def apply(self, resource, key, **fields):
        """Merge fields into an object, or create it."""
        try:
            await self.client.patch(resource, key, fields)
        except NotFound:
            metadata = {"namespace": key.namespace, **fields.pop("metadata", {})}
            await self.create(resource, key.name, metadata=metadata, **fields)

    def problems(self):
        """Return the problems that keep `edgekube status` from reporting that everything is all right."""
        return [each for each in self.monitor.current.items if each.severity != "Info"]


async def initial_records():
    """Return the contents of a new cluster's store. All runs share them, because they are slow to create."""
    server = Server(None, MemoryBroker(), ())
    await server.boot()
    config = BootstrapConfig(address="192.0.2.1", service_cidr=ApiServerConfig().service_cidr)
    await bootstrap(server.client, config)
    await asyncio.sleep(5)
    await server.halt()
    return (await server.store.list("")).records

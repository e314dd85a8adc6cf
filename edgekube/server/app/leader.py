"""Assemble the components that only the elected leader server runs.

These are the controllers, the scheduler and the hub. The hub is the server component that communicates with
agents over MQTT.
"""

import secrets
import time
from collections.abc import Iterable
from dataclasses import replace

from edgekube.api.types import core_v1
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.server import ApiServer
from edgekube.client.control import queue_metrics
from edgekube.client.control.informer import Informers
from edgekube.client.control.queue_metrics import QueueMetrics
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from edgekube.config.options import ServerOptions
from edgekube.host.board.clock import LinuxClock
from edgekube.lib import pki
from edgekube.lib.clock import Clock
from edgekube.lib.metrics import MetricFamily
from edgekube.lib.supervisor import Runnable, supervise
from edgekube.protocol.base import Transport
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import AUTHORITY_REQUEST, HISTORY_REQUEST
from edgekube.server.app.config import component_client, controller_options, scheduler_profiles
from edgekube.server.app.dashboards.leader import Dashboards
from edgekube.server.app.signing import board_renewer
from edgekube.server.app.tunnel_relay import RelayProcess
from edgekube.server.backups.service import BackupService
from edgekube.server.checks.all_checks import ObjectChecks
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.health.history_file import HistoryFile
from edgekube.server.health.servers import ServerChecks
from edgekube.server.hub.hub import Hub
from edgekube.server.hub.requests.authority import AuthorityHandler
from edgekube.server.scheduler import metrics as scheduler_metrics
from edgekube.server.scheduler.scheduler import Scheduler
from edgekube.server.security.credentials import Credentials

RENEWAL_PATH = "/edgekube/mqtt/certificate"
"""The URI in the audit event of a certificate renewal over MQTT. No HTTP route has this path."""
STUCK_SECONDS = 600.0
"""A reconcile call that has been running for this long is considered stuck."""


class LeaderTasks:
    """Checks the health of the scheduler and the controllers on the elected leader server.

    A server that is not the leader always counts as healthy.
    """

    def __init__(self, informers: Informers, *, tick: Clock = time.monotonic) -> None:
        self._informers = informers
        self._tick = tick
        self._since: float | None = None

    def begin(self) -> None:
        """Record that the scheduler and the controllers have started."""
        self._since = self._tick()

    async def scheduler(self) -> str:
        """Return the reason why the scheduler is unhealthy, or "" if it is healthy."""
        return self._unsynced_informers()

    async def controllers(self, meters: Iterable[tuple[str, QueueMetrics]]) -> str:
        """Return the reason why the controllers are unhealthy, or "" if they are healthy.

        Args:
            meters: The name and the work queue metrics of each controller.
        """
        oldest = {name: min(meter.taken.values()) for name, meter in meters if meter.taken}
        stuck = sorted(name for name, began in oldest.items() if self._tick() - began > STUCK_SECONDS)
        return (
            f"these controllers have made no progress for {STUCK_SECONDS:.0f} s: {', '.join(stuck)}"
            if stuck
            else self._unsynced_informers()
        )

    def _unsynced_informers(self) -> str:
        """Return a message that lists the informers that have not synced, or "" if all have."""
        if self._since is None:
            return ""
        missing = sorted({one.resource.plural for one in self._informers if not one.synced.is_set()})
        return f"informer caches have not synced yet, waiting for {', '.join(missing)}" if missing else ""


def build_hub(
    options: ServerOptions,
    secret: Credentials,
    *,
    api: ApiServer,
    informers: Informers,
    transport: Transport,
    downward: Transport,
) -> Hub:
    """Create the hub, the server component that communicates with agents over MQTT.

    The hub reads and writes objects through this server's API.

    Args:
        options: The server's options.
        secret: The server's credentials, whose CAs sign renewed node certificates.
        api: The in-process API server.
        informers: The informers from which the hub reads objects.
        transport: The MQTT connection on which the hub receives messages from nodes.
        downward: The MQTT connection on which the hub sends messages to nodes.
    """
    client = component_client(api, "system:edgekube-hub")
    renew = board_renewer(secret.authorities, client)

    async def sign_certificate(node: core_v1.Node, csr: bytes) -> bytes:
        request = Request(
            method="POST", path=RENEWAL_PATH, user=node_user(node.metadata.name), is_in_process=True
        )
        with api.handler.filters.recording(request):
            return await renew(node, csr)

    def clients(node: str) -> Client:
        return Client(api.local(node_user(node)), field_manager="kubelet")

    hub = Hub(
        transport,
        client,
        informers,
        Topics(options.cluster),
        epoch=secrets.token_hex(6),
        clients=clients,
        sign_certificate=sign_certificate,
        downlink_transport=downward,
        system_clock=LinuxClock(),
    )
    authority = pki.fingerprint(secret.authorities.server.certificate)
    hub.requests.register(AUTHORITY_REQUEST, AuthorityHandler(authority, informers, clients=clients).handle)
    return hub


class Leader:
    """The components that a server runs while it is the elected leader.

    The caller must run the informers and the two MQTT connections. `transport` receives messages from nodes,
    and `downward` sends messages to them.
    """

    def __init__(
        self,
        options: ServerOptions,
        secret: Credentials,
        *,
        api: ApiServer,
        informers: Informers,
        transport: Transport,
        downward: Transport,
        history_file: HistoryFile,
        servers: ServerChecks,
        backups: BackupService,
    ) -> None:
        manager = component_client(api, "system:kube-controller-manager")
        self.hub = hub = build_hub(
            options, secret, api=api, informers=informers, transport=transport, downward=downward
        )
        relay = RelayProcess(options.broker_port, bind=options.broker_bind)
        hub.serve_tunnels(relay)
        self._scheduler = Scheduler(
            component_client(api, "system:kube-scheduler"), informers, profiles=scheduler_profiles(options)
        )
        objects = ObjectChecks(
            manager, informers, external_cloud=options.external_cloud, disable=options.disable
        )
        controllers = build_controllers(
            manager,
            informers,
            replace(
                controller_options(options, secret, api.scheme),
                is_connected=hub.presence.is_connected,
                ping=hub.messenger.ping,
                message_count=hub.sessions.message_count,
                pod_lease_age=hub.pod_leases.age,
                copy_ages=hub.copy_checks.ages,
                free_disk_bytes=hub.summaries.free_disk_bytes,
                placement=self._scheduler.placement,
                problems=objects.reported,
                on_object_change=objects.inspector.observe,
            ),
        )
        self._queues = [*(part for part in controllers if isinstance(part, Controller)), *hub.controllers]
        self._health = LeaderTasks(informers)
        self.dashboards = Dashboards(
            api,
            informers,
            options=options,
            history_file=history_file,
            servers=servers,
            object_checks=objects.checks(),
            server_backup_time=backups.server_backup_time,
            copy_ages=hub.copy_checks.ages,
        )
        hub.requests.register(HISTORY_REQUEST, self.dashboards.history.fill_in)
        hub.summaries.subscribe(self.dashboards.controller.observe_summary)
        self._components: list[Runnable] = [
            *controllers,
            self._scheduler,
            hub,
            relay,
            objects,
            self.dashboards,
            backups.leader_part(informers),
        ]

    async def run(self) -> None:
        """Run the controllers, the scheduler and the other leader-only components until canceled."""
        self._health.begin()
        await supervise(*self._components)

    def collect_metrics(self) -> Iterable[MetricFamily]:
        """Yield the metrics of the work queues and the scheduler."""
        yield from queue_metrics.collect_metrics(
            ((q.name, len(q.queue), q.queue.metrics) for q in self._queues), time.monotonic()
        )
        yield from scheduler_metrics.collect_metrics(self._scheduler.queue)

    async def scheduler_health(self) -> str:
        """Return the reason why the scheduler is unhealthy, or "" if it is healthy."""
        return await self._health.scheduler()

    async def controllers_health(self) -> str:
        """Return the reason why the controllers are unhealthy, or "" if they are healthy."""
        return await self._health.controllers((q.name, q.queue.metrics) for q in self._queues)

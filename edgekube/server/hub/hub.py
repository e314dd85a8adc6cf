"""Composes and runs the hub, which is the server component that talks to agents over MQTT.

The package docstring gives an overview.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from edgekube.api.kinds.core_v1 import NODES
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from edgekube.host.board.clock import SystemClock
from edgekube.lib.clock import Clock
from edgekube.lib.supervisor import Component, Restart, supervise
from edgekube.protocol.base import Transport
from edgekube.protocol.topics import Topics
from edgekube.protocol.tunnel_messages import TUNNEL_REQUEST, TunnelChanged
from edgekube.protocol.wire import (
    CERTIFICATE_REQUEST,
    POD_CERTIFICATE_REQUEST,
    POD_LEASE_REQUEST,
    TIME_REQUEST,
    TOKEN_REQUEST,
    Ack,
    ClaimExpansion,
    CopyChecks,
    EventReport,
    LocalVolumeReport,
    MessageKind,
    MirrorPod,
    NodeStatusReport,
    Ping,
    PodStatusReport,
    PodTerminated,
    Request,
    Resync,
    StatsDelta,
    StatsReport,
    UsedServices,
    VolumeDeleted,
    VolumeInventoryReport,
)
from edgekube.server.hub.background_tasks import BackgroundTasks
from edgekube.server.hub.downlink.cron_pods import CronPods
from edgekube.server.hub.downlink.messenger import NodeMessenger
from edgekube.server.hub.downlink.pod_status_requests import PodStatusRequests
from edgekube.server.hub.downlink.sender import Downlink
from edgekube.server.hub.lifecycle.epochs import EpochAnnouncer
from edgekube.server.hub.lifecycle.presence import NodePresence
from edgekube.server.hub.lifecycle.resync import ResyncHandler
from edgekube.server.hub.lifecycle.supervisor import SessionSupervisor
from edgekube.server.hub.node_clients import NodeClients
from edgekube.server.hub.requests.certificates import CertificateHandler, SignCertificate, refuse_to_sign
from edgekube.server.hub.requests.pod_certificates import PodCertificateHandler
from edgekube.server.hub.requests.pod_leases import PodLeases
from edgekube.server.hub.requests.router import NodeRequestRouter, NodeRequestServer
from edgekube.server.hub.requests.server_time import TimeHandler
from edgekube.server.hub.requests.tokens import TokenHandler
from edgekube.server.hub.requests.tunnels import TunnelDirectory, TunnelRelay
from edgekube.server.hub.sessions.leases import NodeLeases
from edgekube.server.hub.sessions.registry import NodeSessions, ReportId
from edgekube.server.hub.uplink.claim_reports import ClaimReportWriter
from edgekube.server.hub.uplink.copy_checks import CopyCheckCollector
from edgekube.server.hub.uplink.event_reports import EventReportWriter
from edgekube.server.hub.uplink.inventory_reports import InventoryReportWriter
from edgekube.server.hub.uplink.local_volume_reports import LocalVolumeReportWriter
from edgekube.server.hub.uplink.mirror_pods import MirrorPodWriter
from edgekube.server.hub.uplink.node_reports import NodeReportWriter
from edgekube.server.hub.uplink.pod_reports import PodReportWriter
from edgekube.server.hub.uplink.receiver import MessageHandler, Uplink
from edgekube.server.hub.uplink.summaries import SummaryCollector
from edgekube.server.hub.uplink.volume_reports import VolumeReportWriter

Report = TypeVar("Report")


class Hub:
    """The server component that sends nodes their API objects and writes their reports to the API.

    The caller runs the MQTT transports and the informers.

    Args:
        transport: The MQTT connection on which the messages of nodes arrive. Its MQTT will message should be
            an empty message on `topics.hub_will`.
        client: The API client for the hub's own writes.
        informers: The caches from which the hub reads API objects.
        topics: The MQTT topics of the cluster.
        epoch: An ID that is unique to this run of the hub. It must not contain a period.
        clients: Returns the API client of a node. Reports are written with the node's own permissions.
        system_clock: The clock that nodes synchronize with.
        clock: Returns the Unix time in seconds, for timestamps in objects.
        sign_certificate: Renews the certificate of a node.
        downlink_transport: A separate connection for messages to nodes. None uses `transport`. On a shared
            connection, the broker's acknowledgments can be delayed by thousands of incoming reports.

    Attributes:
        presence: Tracks which nodes are connected.
        summaries: The newest metrics summary of each node.
        requests: Answers the requests of nodes. Other components can register further request types.
        messenger: Sends notifications to nodes.
    """

    name = "hub"

    def __init__(  # noqa: PLR0913 - this constructor composes the whole hub
        self,
        transport: Transport,
        client: Client,
        informers: Informers,
        topics: Topics,
        *,
        epoch: str,
        clients: NodeClients,
        system_clock: SystemClock,
        clock: Clock = time.time,
        sign_certificate: SignCertificate = refuse_to_sign,
        downlink_transport: Transport | None = None,
    ) -> None:
        downlink_transport = downlink_transport or transport
        self._nodes = informers.of(NODES)
        self._tasks = BackgroundTasks()
        self.sessions = NodeSessions(epoch)
        self._cron_pods = CronPods(client, informers)
        self.downlink = Downlink(
            downlink_transport, topics, informers, self.sessions, cron_pods=self._cron_pods.pods
        )
        self.messenger = NodeMessenger(self.sessions, self.downlink)

        mark_written = self.messenger.mark_written
        self._pod_reports = PodReportWriter(clients, informers, mark_written)
        self._pod_status_requests = PodStatusRequests(informers, self.sessions, send=self.messenger.send)
        self._node_reports = NodeReportWriter(
            client, informers, self.sessions, mark_written, clients=clients, clock=clock
        )
        self._event_reports = EventReportWriter(clients, mark_written)
        self._volume_reports = VolumeReportWriter(client, informers, mark_written)
        self._inventories = InventoryReportWriter(client, informers, mark_written=mark_written)
        self._claim_reports = ClaimReportWriter(clients, informers, mark_written=mark_written, clock=clock)
        self.copy_checks = CopyCheckCollector(asyncio.get_running_loop().time)
        self._local_volumes = LocalVolumeReportWriter(
            client, informers, mark_written=mark_written, clock=clock, copy_ages=self.copy_checks.ages
        )
        self._mirror_pods = MirrorPodWriter(clients, informers, mark_written)

        leases = NodeLeases(clients, informers, clock=clock)
        self.presence = NodePresence(
            self.sessions,
            informers,
            node_reports=self._node_reports,
            pod_status_requests=self._pod_status_requests,
            leases=leases,
            tasks=self._tasks,
        )
        self._epochs = EpochAnnouncer(
            (transport, downlink_transport), self.sessions, downlink=self.downlink, presence=self.presence
        )
        self._supervisor = SessionSupervisor(
            self.sessions,
            informers,
            epochs=self._epochs,
            presence=self.presence,
            leases=leases,
            downlink=self.downlink,
            ping=self.messenger.ping,
        )

        self.pod_leases = PodLeases(informers)
        self.requests = NodeRequestRouter(
            {
                TOKEN_REQUEST: TokenHandler(clients).handle,
                POD_CERTIFICATE_REQUEST: PodCertificateHandler(client, informers, clock=clock).handle,
                POD_LEASE_REQUEST: self.pod_leases.handle,
                CERTIFICATE_REQUEST: CertificateHandler(sign_certificate, informers).handle,
                TIME_REQUEST: TimeHandler(system_clock).handle,
            }
        )
        request_server = NodeRequestServer(
            self.requests, informers, messenger=self.messenger, tasks=self._tasks
        )
        resync = ResyncHandler(self.sessions, self.downlink, mark_written=mark_written)
        self.summaries = SummaryCollector(self.messenger, is_connected=self.presence.is_connected)
        self._nodes.subscribe(resync.node_changed)
        self._nodes.subscribe(self.summaries.node_changed)

        self.uplink = Uplink(self.sessions, self.presence.node_connected, self.downlink.send_now)
        self._register_handlers(resync, request_server)
        transport.subscribe(topics.from_node("+"), self.uplink.receive)
        transport.subscribe(topics.node_will("+"), self.presence.will_received)

    @property
    def controllers(self) -> Sequence[Controller[Any]]:
        """The controllers that send API objects to nodes and write the reports of nodes to the API.

        `run` starts these controllers.
        """
        parts = (
            self.downlink,
            self._pod_reports,
            self._node_reports,
            self._event_reports,
            self._volume_reports,
            self._inventories,
            self._claim_reports,
            self._local_volumes,
            self._mirror_pods,
            self._cron_pods,
            self._pod_status_requests,
        )
        return [part.controller for part in parts]

    def serve_tunnels(self, relay: TunnelRelay) -> None:
        """Let nodes on separate networks reach each other through the WireGuard relay `relay`."""
        notify = partial(self.messenger.send, message=(MessageKind.TUNNEL_CHANGED, TunnelChanged()))
        tunnels = TunnelDirectory(relay, is_connected=self.presence.is_connected, notify=notify)
        self.requests.register(TUNNEL_REQUEST, tunnels.handle)
        self._nodes.subscribe(tunnels.node_changed)

    async def run(self) -> None:
        """Run all parts of the hub (the server component that talks to agents) until canceled."""
        async with self._tasks.open():
            await supervise(
                *self.controllers,
                Component("cron-synced", self._cron_pods.announce_synced, restart=Restart.ON_FAILURE),
                Component("hello", self._epochs.run),
                Component("sessions", self._supervisor.run),
            )

    def _register_handlers(self, resync: ResyncHandler, request_server: NodeRequestServer) -> None:
        register = self.uplink.register
        register(MessageKind.RESYNC, Resync, resync.resync_received)
        register(MessageKind.USED_SERVICES, UsedServices, resync.used_services_received)
        register(MessageKind.ACK, Ack, resync.ack_received)
        register(MessageKind.DISCONNECT, None, lambda node, _, _body: self.presence.agent_stopped(node))
        register(MessageKind.PING, Ping, lambda _node, _, _body: None)
        register(MessageKind.REQUEST, Request, request_server.request_received)
        register(MessageKind.STATS, StatsReport, self.summaries.report_received)
        register(MessageKind.STATS_DELTA, StatsDelta, self.summaries.delta_received)
        register(MessageKind.POD_STATUS, PodStatusReport, _report_handler(self._pod_reports.enqueue))
        register(MessageKind.POD_TERMINATED, PodTerminated, _report_handler(self._pod_reports.enqueue))
        register(MessageKind.MIRROR_POD, MirrorPod, _report_handler(self._mirror_pods.enqueue))
        register(MessageKind.VOLUME_DELETED, VolumeDeleted, _report_handler(self._volume_reports.enqueue))
        register(
            MessageKind.VOLUME_INVENTORY, VolumeInventoryReport, _report_handler(self._inventories.enqueue)
        )
        register(MessageKind.CLAIM_EXPANSION, ClaimExpansion, _report_handler(self._claim_reports.enqueue))
        register(
            MessageKind.LOCAL_VOLUME_STATUS, LocalVolumeReport, _report_handler(self._local_volumes.enqueue)
        )
        register(MessageKind.COPY_CHECKS, CopyChecks, self.copy_checks.received)
        register(MessageKind.EVENT, EventReport, _report_handler(self._event_reports.enqueue))
        register(
            MessageKind.NODE_STATUS,
            NodeStatusReport,
            lambda node, envelope, report: self._node_reports.enqueue(
                node, ReportId(envelope.epoch, envelope.seq), report.raw
            ),
        )


def _report_handler(enqueue: Callable[[str, ReportId, Report], None]) -> MessageHandler:
    """Return a message handler that calls `enqueue(node, report_id, report)`."""
    return lambda node, envelope, report: enqueue(node, ReportId(envelope.epoch, envelope.seq), report)

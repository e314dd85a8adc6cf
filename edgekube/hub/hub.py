"""
Hub: the server's side of the MQTT connection to nodes.

Downward, `Downlink` keeps what every node may know as it should be. Upward, reports wait in
coalescing places, one for each pod, node and event, until they are written through the API; then
the node is told that they are done. Nothing here is state that could be lost: what a node was
sent it can name, what a node said it says again.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.board.clock import SystemClock
from edgekube.client.typed import Client
from edgekube.control.cut_off import reconnect_allowance
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.hub.certificates import CertificateHandler, SignCertificate, refuse_to_sign
from edgekube.hub.cron_pods import CronPods
from edgekube.hub.downlink import Downlink
from edgekube.hub.event_reports import EventReportWriter
from edgekube.hub.leases import NodeLeases
from edgekube.hub.mark_written import PendingLimit
from edgekube.hub.mirror_pods import MirrorPodWriter
from edgekube.hub.node_clients import NodeClients
from edgekube.hub.node_reports import RECONNECT_GRACE_SECONDS, NodeReportWriter
from edgekube.hub.pod_certificates import PodCertificateHandler
from edgekube.hub.pod_leases import PodLeases
from edgekube.hub.pod_reports import PodReportWriter
from edgekube.hub.pod_status_requests import PodStatusRequests
from edgekube.hub.requests import NodeRequestRouter, RequestHandler
from edgekube.hub.server_time import TimeHandler
from edgekube.hub.sessions import NodeConnectivity, NodeSession, NodeSessions
from edgekube.hub.summaries import NodeSummaries
from edgekube.hub.tokens import TokenHandler
from edgekube.hub.tunnels import TunnelDirectory, TunnelRelay
from edgekube.hub.uplink import Uplink
from edgekube.hub.volume_reports import VolumeReportWriter
from edgekube.lib.clock import Clock
from edgekube.lib.decoding import MalformedData
from edgekube.transport.base import ConnectionState, Disconnected, Message, Transport
from edgekube.transport.topics import Topics, node_of
from edgekube.transport.tunnel_messages import TUNNEL_REQUEST, TunnelChanged
from edgekube.transport.wire import (
    CERTIFICATE_REQUEST,
    POD_CERTIFICATE_REQUEST,
    POD_LEASE_REQUEST,
    TIME_REQUEST,
    TOKEN_REQUEST,
    Ack,
    Envelope,
    EventReport,
    MessageKind,
    MirrorPod,
    NodeStatusReport,
    PodStatusReport,
    PodTerminated,
    Reply,
    Request,
    Resync,
    StatsDelta,
    StatsReport,
    StatsWanted,
    UsedServices,
    VolumeDeleted,
)

log = logging.getLogger(__name__)

LEASE_RENEW_SECONDS = 10.0
"""Seconds between two renewals of Leases, and looks at who is silent."""
LATE_SECONDS = 5.0
"""After a round that began so much later than it was due, nodes have RECONNECT_TIMEOUT_SECONDS again."""
RECONNECT_TIMEOUT_SECONDS = 45.0
"""Seconds nodes have to say something after our own connection came back."""
ACK_TIMEOUT_SECONDS = 10.0
"""Seconds a node has to acknowledge before it is poked; doubled up to UNACKED_LIMIT."""
MAX_ACK_TIMEOUT_SECONDS = 300.0
HELLO_SECONDS = 60.0
MAX_REQUESTS_PER_NODE = 64
"""Requests of one node under way at once; more are dropped, and the node asks again."""


class Hub:
    """
    Sends nodes their objects and writes their reports; the caller runs `transport` and `informers`.

    What nodes say is written with `clients`, by their own rights; with `client` what the hub itself knows.
    The transport's will should be an empty message on `topics.hub_will`. What nodes are told goes by `downward`, a
    connection of its own: behind thousands of reports its acknowledgements would come too late. None: the same.
    Nodes are told the time of `system_clock`.
    """

    name = "hub"

    def __init__(  # noqa: PLR0913 - all that the composition root gives it
        self, transport: Transport, client: Client, informers: Informers, topics: Topics, *, epoch: str,
        clients: NodeClients, clock: Clock = time.time, sign_certificate: SignCertificate = refuse_to_sign,
        downward: Transport | None = None, system_clock: SystemClock | None = None,
    ) -> None:  # fmt: skip
        self.sessions = NodeSessions(epoch)
        self._cron_pods = CronPods(client, informers)
        self.downlink = Downlink(
            downward or transport, topics, informers, self.sessions, cron_pods=self._cron_pods.pods
        )
        self.uplink = Uplink(self.sessions, self._node_connected, self.downlink.controller.queue.add)
        self._pod_reports = PodReportWriter(clients, informers, self._mark_written)
        self._pod_status_requests = PodStatusRequests(informers, self.sessions, send=self._send)
        self._node_reports = NodeReportWriter(
            client, informers, self.sessions, self._mark_written, clients=clients, clock=clock
        )
        self._event_reports = EventReportWriter(clients, self._mark_written)
        self._volume_reports = VolumeReportWriter(client, informers, self._mark_written)
        self._mirror_pods = MirrorPodWriter(clients, informers, self._mark_written)
        self._leases = NodeLeases(clients, informers, clock=clock)
        self.pod_leases = PodLeases(informers)
        self.requests = NodeRequestRouter(
            {
                TOKEN_REQUEST: TokenHandler(clients).handle,
                POD_CERTIFICATE_REQUEST: PodCertificateHandler(client, informers, clock=clock).handle,
                POD_LEASE_REQUEST: self.pod_leases.handle,
                CERTIFICATE_REQUEST: CertificateHandler(sign_certificate, informers).handle,
                **({TIME_REQUEST: TimeHandler(system_clock).handle} if system_clock else {}),
            }
        )
        self.stats = NodeSummaries()
        self._summary_handlers: list[Callable[[str, bytes], None]] = []
        self._open_requests: set[tuple[str, str, int]] = set()
        self._request_places = PendingLimit(MAX_REQUESTS_PER_NODE)
        self._group: asyncio.TaskGroup | None = None
        self._connected = asyncio.Event()
        self._connected_at = 0.0
        self._nodes = informers.of(NODES)
        self._nodes.subscribe(self._node_changed)
        self._register_handlers()
        transport.subscribe(topics.from_node("+"), self.uplink.receive)
        transport.subscribe(topics.node_will("+"), self._will_received)
        self._disconnected = {transport, downward or transport}
        for each in tuple(self._disconnected):
            each.on_connection_change(partial(self._connection_changed, each))

    @property
    def controllers(self) -> Sequence[Controller[Any]]:
        """The loops that work while the hub runs."""
        parts = (
            self.downlink,
            self._pod_reports,
            self._node_reports,
            self._event_reports,
            self._volume_reports,
            self._mirror_pods,
            self._cron_pods,
            self._pod_status_requests,
        )
        return [part.controller for part in parts]

    def on_summary(self, handler: Callable[[str, bytes], None]) -> None:
        """Call `handler(node, summary)` for each summary that arrives; it must not block."""
        self._summary_handlers.append(handler)

    def observe_summary(self, node: str, summary: bytes) -> None:
        """Take a node's newest summary."""
        self.stats[node] = summary
        self._announce_summary(node, summary)

    def current_summary(self, node: str) -> bytes | None:
        """Return a node's newest metrics summary, or None if it has sent none or is offline, which makes it stale."""
        return self.stats.get(node) if self.is_connected(node) else None

    def _announce_summary(self, node: str, summary: bytes) -> None:
        for handler in self._summary_handlers:
            handler(node, summary)

    def serve_tunnels(self, relay: TunnelRelay) -> None:
        """Let nodes of different sites reach each other through `relay`."""
        notify = partial(self.notify, message=(MessageKind.TUNNEL_CHANGED, TunnelChanged()))
        tunnels = TunnelDirectory(relay, is_connected=self.is_connected, notify=notify)
        self.requests.register(TUNNEL_REQUEST, tunnels.handle)
        self._nodes.subscribe(tunnels.node_changed)

    def on_request(self, subject: str, handler: RequestHandler) -> None:
        """Have `handler` answer nodes' requests of a subject."""
        self.requests.register(subject, handler)

    def is_connected(self, node: str) -> bool:
        """Tell whether a node has a connection, to this hub or to that of another cell."""
        # What a removed board had under way still arrives.
        has_session = self.sessions.is_connected(node) or bool(self.sessions.elsewhere.cells_of(node))
        return has_session and self._nodes.get(Key("", node)) is not None

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                for controller in self.controllers:
                    group.create_task(controller.run(), name=controller.name)
                group.create_task(self._cron_pods.announce_synced(), name="hub-cron-synced")
                group.create_task(self._send_hello(), name="hub-hello")
                group.create_task(self._supervise_sessions(), name="hub-presence")
                await asyncio.Event().wait()
            finally:
                self._group = None

    # --- What nodes say

    def _register_handlers(self) -> None:
        on = self.uplink.register
        on(MessageKind.RESYNC, Resync, self._resync_requested)
        on(MessageKind.USED_SERVICES, UsedServices, self._use_reported)
        on(MessageKind.ACK, Ack, self._ack_received)
        on(MessageKind.DISCONNECT, None, self._disconnect_received)
        on(MessageKind.REQUEST, Request, self._request_received)
        on(
            MessageKind.POD_STATUS,
            PodStatusReport,
            lambda node, e, body: self._pod_reports.enqueue(node, e.seq, body),
        )
        on(
            MessageKind.POD_TERMINATED,
            PodTerminated,
            lambda node, e, body: self._pod_reports.enqueue(node, e.seq, body),
        )
        on(
            MessageKind.MIRROR_POD,
            MirrorPod,
            lambda node, e, body: self._mirror_pods.enqueue(node, e.seq, body),
        )
        on(
            MessageKind.VOLUME_DELETED,
            VolumeDeleted,
            lambda node, e, body: self._volume_reports.enqueue(node, e.seq, body),
        )
        on(
            MessageKind.NODE_STATUS,
            NodeStatusReport,
            lambda node, e, body: self._node_reports.enqueue(node, e.seq, body.raw),
        )
        on(
            MessageKind.EVENT,
            EventReport,
            lambda node, e, body: self._event_reports.enqueue(node, e.seq, body),
        )
        on(MessageKind.STATS, StatsReport, lambda node, _e, body: self.observe_summary(node, body.summary))
        on(MessageKind.STATS_DELTA, StatsDelta, self._stats_delta_received)

    def _stats_delta_received(self, node: str, _envelope: Envelope, body: StatsDelta) -> None:
        try:
            self.stats.apply(node, body)
            self._announce_summary(node, self.stats[node])
        except MalformedData:
            self.notify(node, (MessageKind.STATS_WANTED, StatsWanted()))

    def notify(self, node: str, message: tuple[MessageKind, object]) -> None:
        """Send a message with an empty body to a node, which may be connected to the hub of another cell."""
        self.sessions.elsewhere.notify(node, message[0])
        self._send(node, message)

    def _send(self, node: str, message: tuple[MessageKind, object]) -> None:
        """Queue a message for a node that has a session with this hub."""
        if (session := self.sessions.get(node)) is None:
            return
        replies = session.pending_replies
        # The first may be on its way already.
        if message not in replies[1:]:
            replies.append(message)
        self.downlink.controller.queue.add(node)

    def _resync_requested(self, node: str, _envelope: Envelope, body: Resync) -> None:
        self.sessions.get_or_create(node).resync = body
        self.downlink.set_used(node, body.used)
        self.downlink.controller.queue.add(node)

    def _use_reported(self, node: str, envelope: Envelope, body: UsedServices) -> None:
        self.downlink.set_used(node, body)
        self._mark_written(node, (envelope.seq,))

    def _ack_received(self, node: str, _envelope: Envelope, body: Ack) -> None:
        session = self.sessions.get_or_create(node)
        if body.epoch == session.sender.epoch:
            session.last_ack, session.ack_timeout = max(session.last_ack, body.node_seq), ACK_TIMEOUT_SECONDS

    def _disconnect_received(self, node: str, _envelope: Envelope, _body: None) -> None:
        session = self.sessions.get_or_create(node)
        session.connectivity, session.is_synced = NodeConnectivity.DISCONNECTED, False
        log.info("node %s disconnected: its agent stopped", node)
        self._node_reports.trigger(node)

    def _request_received(self, node: str, envelope: Envelope, body: Request) -> None:
        key = (node, envelope.epoch, body.id)
        if self._group is not None and key not in self._open_requests and self._request_places.take(node):
            self._open_requests.add(key)
            self._group.create_task(self._handle_request(key, body), name=f"hub-request-{node}")

    async def _handle_request(self, key: tuple[str, str, int], request: Request) -> None:
        node, epoch, _ = key
        try:
            await self._nodes.synced.wait()
            if self._nodes.get(Key("", node)) is None:
                reply = Reply(request.id, f"there is no node {node}", b"")
            else:
                reply = await self.requests.handle(node, request)
        finally:
            self._open_requests.discard(key)
            self._request_places.free(node)
        session = self.sessions.get_or_create(node)
        if session.receiver.epoch == epoch:
            session.pending_replies.append((MessageKind.REPLY, reply))
            self.downlink.controller.queue.add(node)

    def _mark_written(self, node: str, seqs: Iterable[int]) -> None:
        session = self.sessions.get(node)
        wanted = set(seqs)
        if session is not None and wanted:
            session.written_seqs |= wanted
            self.downlink.send_soon(node)

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is None and old is not None:
            self.sessions.remove(old.metadata.name)
            self.stats.pop(old.metadata.name, None)
            self.downlink.set_used(old.metadata.name, UsedServices(()))
        elif old is None and new is not None:
            self.downlink.controller.queue.add(new.metadata.name)

    # --- Presence

    def _node_connected(self, node: str) -> None:
        log.info("node %s connected", node)
        self._node_reports.trigger(node)
        self._pod_status_requests.trigger(node)
        if self._group is not None:
            self._group.create_task(self._leases.renew_on_arrival(node), name=f"hub-lease-{node}")

    def _will_received(self, message: Message) -> None:
        node = node_of(message.topic)
        session = self.sessions.get(node)
        if session is not None and session.connectivity is NodeConnectivity.CONNECTED:
            session.lost_at = asyncio.get_running_loop().time()
            self._connection_lost(node, session)

    def _ignore_recent_wills(self) -> None:
        """
        Treat nodes whose will has just arrived as connected, which gives them RECONNECT_TIMEOUT_SECONDS to return.

        Mosquitto publishes the wills of all clients when it shuts down. They do not mean that the nodes have failed.
        """
        now = asyncio.get_running_loop().time()
        for _node, session in self.sessions:
            if (
                session.connectivity is NodeConnectivity.LOST
                and now - session.lost_at < RECONNECT_GRACE_SECONDS
            ):
                session.connectivity = NodeConnectivity.CONNECTED
                session.has_reported = False

    def _connection_lost(self, node: str, session: NodeSession) -> None:
        log.info("node %s disconnected", node)
        session.connectivity, session.is_synced = NodeConnectivity.LOST, False
        self._node_reports.trigger(node, after=RECONNECT_GRACE_SECONDS)

    def _connection_changed(self, transport: Transport, state: ConnectionState) -> None:
        self._ignore_recent_wills()
        if state is ConnectionState.DISCONNECTED:
            self._disconnected.add(transport)
            self._connected.clear()
            return
        self._disconnected.discard(transport)
        if self._disconnected:
            return
        # Whatever was under way is lost: a new epoch makes every node resync and repeat.
        self.sessions.start_epoch()
        self._connected_at = asyncio.get_running_loop().time()
        self._connected.set()

    async def _send_hello(self) -> None:
        """Greet at every new connection, and now and then, so that a lost last broadcast is noticed."""
        while True:
            await self._connected.wait()
            epoch = self.sessions.epoch
            try:
                await self.downlink.broadcast_hello()
            except Disconnected as error:
                log.info("no hello: %s", error)
            for _ in range(int(HELLO_SECONDS)):
                await asyncio.sleep(1)
                if epoch != self.sessions.epoch:
                    break

    async def _supervise_sessions(self) -> None:
        """Renew the Leases of who is here, poke who does not acknowledge, give up who stays silent."""
        loop = asyncio.get_running_loop()
        due = loop.time() + LEASE_RENEW_SECONDS
        while True:
            await asyncio.sleep(due - loop.time())
            now = loop.time()
            if now - due > LATE_SECONDS:
                # What nodes said meanwhile waits to be heard.
                self._connected_at = now
            due = now + LEASE_RENEW_SECONDS
            here = []
            for node, session in self.sessions:
                if session.connectivity is not NodeConnectivity.CONNECTED:
                    continue
                if (
                    not session.has_reported
                    and self._connected.is_set()
                    and now - self._connected_at
                    > RECONNECT_TIMEOUT_SECONDS + reconnect_allowance(len(self._nodes))
                ):
                    self._connection_lost(node, session)
                    continue
                here.append((node, session))
            async with asyncio.TaskGroup() as group:
                group.create_task(self._leases.renew_some([node for node, _ in here]), name="hub-leases")
                for node, session in here:
                    session.ack_timeout = session.ack_timeout or ACK_TIMEOUT_SECONDS
                    waiting = session.is_synced and session.last_ack < session.required_ack
                    if waiting and now - session.sent_at >= session.ack_timeout:
                        group.create_task(self._poke(node, session), name=f"hub-poke-{node}")

    async def _poke(self, node: str, session: NodeSession) -> None:
        session.ack_timeout = min(2 * session.ack_timeout, MAX_ACK_TIMEOUT_SECONDS)
        try:
            await self.downlink.send_empty(node, session)
        except Disconnected:
            log.debug("%s not poked", node)

"""Creates and runs the components of the agent's connection to the server.

The package docstring describes how they work together.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from edgekube.agent.link.connection import HubConnection
from edgekube.agent.link.desired_state import DesiredState
from edgekube.agent.link.desired_state_file import DesiredStateFile, Record
from edgekube.agent.link.desired_state_writer import DesiredStateWriter
from edgekube.agent.link.event_journal import EventJournal
from edgekube.agent.link.hub_sequences import HubSequences
from edgekube.agent.link.outbox import Outbox
from edgekube.agent.link.report_sender import ReportSender
from edgekube.agent.link.reporter import NodeReporter, UsedServicesReporter
from edgekube.agent.link.requests import Requests
from edgekube.agent.link.resync import ResyncLoop
from edgekube.agent.link.resync_state import ResyncEvent, ResyncState
from edgekube.agent.state.reporter import node_warning
from edgekube.lib.clock import Clock
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Component, LoopGroup, Restart
from edgekube.protocol.base import ConnectionState, Message, StreamHandler, Transport
from edgekube.protocol.sequence import MessageDispatcher
from edgekube.protocol.streams import StreamServer
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import (
    DuplicateAgent,
    Envelope,
    MessageKind,
    Objects,
    Ping,
    PodStatusWanted,
    Reply,
    SnapshotEnd,
    StatsWanted,
    Written,
)

log = logging.getLogger(__name__)

DESIRED_STATE_LOST = "DesiredStateLost"
DUPLICATE_AGENT_MESSAGE = (
    "A second board connected with a copy of this node's key and was refused. See: edgekube node list"
)
ACKNOWLEDGED_KINDS = (MessageKind.OBJECTS, MessageKind.SNAPSHOT_END)


class Inbound:
    """Applies the server's object updates to the agent's cache, and dispatches other messages.

    It handles the message kinds OBJECTS, SNAPSHOT_END and HELLO itself. When the agent starts to receive from
    a server that is new, has restarted or has reconnected to the MQTT broker, it first calls `repeat_reports`
    to resend the node's status reports.

    It also detects lost messages, after which the agent must resynchronize the cache with the server.
    """

    def __init__(
        self,
        dispatcher: MessageDispatcher,
        desired: DesiredState,
        *,
        sequences: HubSequences,
        writer: DesiredStateWriter,
        resync: ResyncLoop,
        repeat_reports: Callable[[], None],
    ) -> None:
        self._dispatcher = dispatcher
        self._desired = desired
        self._sequences = sequences
        self._writer = writer
        self._resync = resync
        self._repeat_reports = repeat_reports
        dispatcher.register(MessageKind.OBJECTS, Objects, self._apply_objects)
        dispatcher.register(MessageKind.SNAPSHOT_END, SnapshotEnd, self._finish_snapshot)

    def receive(self, message: Message, *, is_broadcast: bool) -> None:
        """Handle a server message from this node's MQTT topic or from the topic for all nodes."""
        envelope = self._dispatcher.decode(message.payload)
        if envelope is None:
            return
        plan = self._sequences.receive(message.topic, envelope, is_broadcast=is_broadcast)
        if plan is None:
            return
        if plan.repeat_reports:
            self._repeat_reports()
        if plan.needs_resync:
            self._request_resync("a message was lost, or the server has reconnected to the MQTT broker")
        if envelope.kind != MessageKind.HELLO:
            self._dispatcher.dispatch(envelope)
        self._writer.write_soon(acknowledge=not is_broadcast and envelope.kind in ACKNOWLEDGED_KINDS)

    def _apply_objects(self, _envelope: Envelope, objects: Objects) -> None:
        self._desired.cache.is_resyncing = self._resync.state is not ResyncState.IN_SYNC
        self._writer.add(Record(self._desired.apply(objects.deltas)))

    def _finish_snapshot(self, envelope: Envelope, end: SnapshotEnd) -> None:
        """Complete a resync with the server's list of the objects that this node should have.

        Delete the cached objects that are not listed, and check that all listed objects have arrived.
        """
        if not self._sequences.accept_snapshot(envelope, end.broadcast_seq):
            self._request_resync("a newer broadcast arrived before the end of the server's snapshot")
            return
        removed = self._desired.apply(self._desired.surplus({*end.digest, *end.kept}, end.equal_buckets))
        if self._desired.missing(end.digest):
            self._writer.add(Record(removed))
            self._request_resync("objects are missing from the node's cache after the server's snapshot")
            return
        self._writer.add(Record(removed, complete=True))
        self._desired.cache.is_resyncing = False
        self._desired.mark_synced()
        self._resync.handle(ResyncEvent.SNAPSHOT_COMPLETE)

    def _request_resync(self, reason: str) -> None:
        log.info("requesting a resync of the node's objects from the server: %s", reason)
        self._resync.handle(ResyncEvent.RESYNC_NEEDED)


class NodeLink:
    """The agent's connection to the hub, the server component that talks to agents over MQTT.

    Args:
        transport: The connection to the broker. The `run` method starts it. Its MQTT will message should be
            an empty message on `Topics(cluster).node_will(node)`.
        cluster: The name of the cluster.
        node: The name of this node.
        directory: The directory that stores the objects received from the hub. The constructor loads them
            into `cache`.
        clock: Returns the Unix time in seconds.
        problems: Receives the damage to the stored objects, and failures to store them.

    Attributes:
        cache: The objects that the hub has sent to this node.
        reporter: Reports the status of pods and the node, events and metrics.
        service_usage: Reports the Services that this node uses.
        requests: Sends requests that the hub answers.
        events: The recent and the unconfirmed events of this node.
        dispatcher: Calls the handlers of the hub's messages. Other components can register their own.
        refused: Set when the hub refuses this agent, because another agent with the same key connected first.
    """

    name = "link"

    def __init__(
        self,
        transport: Transport,
        cluster: str,
        node: str,
        directory: Path,
        *,
        clock: Clock = time.time,
        problems: Problems | None = None,
    ) -> None:
        self._transport = transport
        self._topics = Topics(cluster)
        self._node = node
        self._problems = problems or Problems()
        self._streams: StreamServer | None = None
        self.refused = asyncio.Event()

        file = DesiredStateFile(directory)
        stored = file.load()
        desired = DesiredState()
        desired.apply(stored.deltas)
        if stored.complete:
            desired.mark_synced(except_secrets=not stored.has_all_secrets)
        for path in stored.restored:
            self._problems.repaired("FileRepaired", f"Restored the damaged file {path} from its other copy")
        if stored.is_damaged:
            self._problems.report(_loss_problem(directory, complete=stored.complete))
        self.cache = desired.cache

        self._connection = HubConnection(transport, self._topics.from_node(node), epoch=secrets.token_hex(6))
        self._outbox = Outbox()
        self._sender = ReportSender(self._connection, self._outbox, node=node, clock=clock)
        self.events = EventJournal(self._outbox, node)
        self.requests = Requests(self._sender.send_request)
        self.service_usage = UsedServicesReporter(self._connection, self._sender)
        self.reporter = NodeReporter(
            self._sender,
            self._outbox,
            cache=self.cache,
            events=self.events,
            requests=self.requests,
            node=node,
            clock=clock,
        )

        self._sequences = HubSequences()
        self._resync = ResyncLoop(
            self._connection, desired, sequences=self._sequences, used_services=self.service_usage
        )
        self._writer = DesiredStateWriter(
            file,
            self._sequences,
            is_complete=stored.complete and stored.has_all_secrets,
            send_ack=self._sender.send_ack,
            problems=self._problems,
        )
        self.dispatcher = MessageDispatcher()
        self._register_handlers()
        inbound = Inbound(
            self.dispatcher,
            desired,
            sequences=self._sequences,
            writer=self._writer,
            resync=self._resync,
            repeat_reports=self._sender.repeat_all,
        )
        transport.subscribe(self._topics.to_node(node), partial(inbound.receive, is_broadcast=False))
        transport.subscribe(self._topics.broadcast, partial(inbound.receive, is_broadcast=True))
        transport.on_connection_change(self._connection_changed)

    @property
    def connected(self) -> bool:
        """Whether the agent is connected to an MQTT broker."""
        return self._connection.connected.is_set()

    @property
    def in_sync(self) -> bool:
        """Whether the agent is connected and has finished synchronizing its objects with the server."""
        return self.connected and self._resync.state is ResyncState.IN_SYNC

    @property
    def unconfirmed(self) -> int:
        """The number of queued status reports whose storage the server has not confirmed yet."""
        return len(self._outbox)

    async def wait_connected(self) -> None:
        """Wait until the agent is connected to an MQTT broker."""
        await self._connection.connected.wait()

    async def wait_resynced(self) -> None:
        """Wait until a resync has completed since the last call. Only one task may use this method."""
        await self._resync.completed.wait()
        self._resync.completed.clear()

    async def run(self, stream_handler: StreamHandler | None = None) -> None:
        """Exchange messages with the server until canceled, and then announce the agent's shutdown.

        Args:
            stream_handler: Serves logs, exec, attach and port-forward. If it is None, no streams are served.
        """
        if stream_handler is not None and self._streams is None:
            self._streams = StreamServer(self._transport, self._topics, self._node, stream_handler)
        # The transport has its own group, because it must send DISCONNECT after the other loops have stopped.
        async with LoopGroup() as connection:
            connection.start(Component("transport", self._transport.run))
            try:
                async with LoopGroup() as group:
                    group.start(Component("disk", self._writer.run))
                    group.start(Component("reports", self._sender.run))
                    group.start(Component("resync", self._resync.run))
                    group.start(Component("loss", self._clear_loss_when_synced, restart=Restart.ON_FAILURE))
                    if self._streams is not None:
                        group.start(Component("streams", self._streams.run))
            finally:
                await self._connection.announce_shutdown()

    async def _clear_loss_when_synced(self) -> None:
        await self.cache.secrets.synced.wait()
        self._problems.clear(DESIRED_STATE_LOST)

    def _register_handlers(self) -> None:
        register = self.dispatcher.register
        register(MessageKind.WRITTEN, Written, lambda _, body: self._sender.confirm(body))
        register(MessageKind.REPLY, Reply, lambda _, body: self.requests.answer(body))
        register(MessageKind.DUPLICATE_AGENT, DuplicateAgent, self._duplicate_agent_found)
        register(MessageKind.PING, Ping, lambda _, _body: self._sender.answer_ping())
        register(MessageKind.STATS_WANTED, StatsWanted, lambda _, _body: self._sender.repeat_full_stats())
        register(
            MessageKind.POD_STATUS_WANTED,
            PodStatusWanted,
            lambda _, body: self.reporter.repeat_pod_status(body.uids),
        )

    def _connection_changed(self, state: ConnectionState) -> None:
        if state is ConnectionState.DISCONNECTED:
            self._connection.connected.clear()
            return
        self._sequences.restart()
        self._connection.connected.set()
        self._sender.repeat_unconfirmed()
        self._resync.handle(ResyncEvent.RESYNC_NEEDED)

    def _duplicate_agent_found(self, _envelope: Envelope, duplicate: DuplicateAgent) -> None:
        if duplicate.epoch == self._connection.sequence.epoch:
            self.refused.set()
            return
        self.reporter.event(node_warning(self._node, "DuplicateBoard", message=DUPLICATE_AGENT_MESSAGE))
        # The other agent has sent reports and digests in this node's name, so the hub's view of it is wrong.
        self._sender.repeat_all()
        self._resync.handle(ResyncEvent.RESYNC_NEEDED)


def _loss_problem(directory: Path, *, complete: bool) -> Problem:
    """Describe the loss of stored objects. `complete` means that only Secrets are lost."""
    effect = (
        "The pods that use a lost Secret cannot start" if complete else "The agent starts and stops no pods"
    )
    return Problem(
        reason=DESIRED_STATE_LOST, message=f"Both copies of some objects in {directory} are damaged. {effect}"
    )

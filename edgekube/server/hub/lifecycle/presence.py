"""Updates the server's state when nodes connect to or disconnect from the MQTT broker."""

import asyncio
import logging

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.protocol.base import Message
from edgekube.protocol.topics import node_of
from edgekube.server.hub.background_tasks import BackgroundTasks
from edgekube.server.hub.downlink.pod_status_requests import PodStatusRequests
from edgekube.server.hub.sessions.leases import NodeLeases
from edgekube.server.hub.sessions.registry import NodeConnectivity, NodeSession, NodeSessions
from edgekube.server.hub.uplink.node_reports import RECONNECT_GRACE_SECONDS, NodeReportWriter

log = logging.getLogger(__name__)


class NodePresence:
    """Records disconnections, and triggers the components that depend on a node's connectivity.

    Any message shows that a node is connected. An agent that shuts down sends DISCONNECT. If its connection
    breaks, the broker publishes the MQTT will message that the agent registered when it connected.
    """

    def __init__(
        self,
        sessions: NodeSessions,
        informers: Informers,
        *,
        node_reports: NodeReportWriter,
        pod_status_requests: PodStatusRequests,
        leases: NodeLeases,
        tasks: BackgroundTasks,
    ) -> None:
        self._sessions = sessions
        self._nodes = informers.of(NODES)
        self._node_reports = node_reports
        self._pod_status_requests = pod_status_requests
        self._leases = leases
        self._tasks = tasks

    def is_connected(self, node: str) -> bool:
        """Return whether a node is connected to any of the cluster's MQTT brokers."""
        # Messages that were in transit when a Node was deleted can still create a session.
        return self._sessions.is_connected(node) and self._nodes.get(Key("", node)) is not None

    def node_connected(self, node: str) -> None:
        """Update the Node status and the Lease of a node that has just connected or reconnected."""
        log.info("node %s connected", node)
        self._node_reports.trigger(node)
        self._pod_status_requests.trigger(node)
        if self._tasks.group is not None:
            self._tasks.group.create_task(self._leases.renew_on_arrival(node), name=f"hub-lease-{node}")

    def agent_stopped(self, node: str) -> None:
        """Mark a node as offline immediately, because its agent has sent DISCONNECT."""
        self._sessions.get_or_create(node).disconnect(NodeConnectivity.DISCONNECTED)
        log.info("node %s disconnected: its agent stopped", node)
        self._node_reports.trigger(node)

    def will_received(self, message: Message) -> None:
        """Handle a node's MQTT will message, which the broker sends when the connection breaks."""
        node = node_of(message.topic)
        session = self._sessions.get(node)
        if session is not None and session.connectivity is NodeConnectivity.CONNECTED:
            session.lost_at = asyncio.get_running_loop().time()
            self.connection_lost(node, session)

    def connection_lost(self, node: str, session: NodeSession) -> None:
        """Mark a node as offline, unless it reconnects within RECONNECT_GRACE_SECONDS."""
        log.info("node %s disconnected", node)
        session.disconnect(NodeConnectivity.LOST)
        self._node_reports.trigger(node, after=RECONNECT_GRACE_SECONDS)

    def ignore_recent_wills(self) -> None:
        """Treat nodes whose MQTT will message has just arrived as still connected.

        Mosquitto publishes the will messages of all clients when it shuts down, although the nodes are
        healthy. The nodes count as connected until the timeout for reconnecting expires.
        """
        now = asyncio.get_running_loop().time()
        for _node, session in self._sessions:
            is_recent = now - session.lost_at < RECONNECT_GRACE_SECONDS
            if session.connectivity is NodeConnectivity.LOST and is_recent:
                session.connectivity = NodeConnectivity.CONNECTED
                session.has_reported = False

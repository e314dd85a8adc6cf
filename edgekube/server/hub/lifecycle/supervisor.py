"""Periodically expires the sessions of nodes that did not reconnect, and renews node Leases."""

import asyncio
import logging
from collections.abc import Callable

from edgekube.api.edge.offline_pods import reconnect_grace_seconds
from edgekube.api.kinds.core_v1 import NODES
from edgekube.client.control.informer import Informers
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.base import Disconnected
from edgekube.server.hub.downlink.sender import Downlink
from edgekube.server.hub.lifecycle.epochs import EpochAnnouncer
from edgekube.server.hub.lifecycle.presence import NodePresence
from edgekube.server.hub.sessions.leases import NodeLeases
from edgekube.server.hub.sessions.registry import NodeConnectivity, NodeSession, NodeSessions
from edgekube.server.hub.sessions.resync_state import is_ack_overdue

log = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 10.0
RECONNECT_TIMEOUT_SECONDS = 45.0
"""The time within which each node must send a message after the hub has reconnected to the broker."""
PING_TIMEOUT_SECONDS = 30.0
"""The time within which a node must answer a PING after its Node has changed boards."""
STALL_SECONDS = 5.0
"""If a check starts this much too late, the hub was stalled, and the reconnect timeout starts again."""


class SessionSupervisor:
    """Runs the periodic checks on the sessions of all nodes.

    It expires the sessions of nodes that did not reconnect, and renews node Leases. It also sends an empty
    message to each node whose acknowledgment is overdue, so that the node can detect lost messages.
    """

    def __init__(
        self,
        sessions: NodeSessions,
        informers: Informers,
        *,
        epochs: EpochAnnouncer,
        presence: NodePresence,
        leases: NodeLeases,
        downlink: Downlink,
        ping: Callable[[str], None],
    ) -> None:
        self._sessions = sessions
        self._nodes = informers.of(NODES)
        self._epochs = epochs
        self._presence = presence
        self._leases = leases
        self._downlink = downlink
        self._ping = ping

    async def run(self) -> None:
        """Run the checks on all node sessions every CHECK_INTERVAL_SECONDS until canceled."""
        loop = asyncio.get_running_loop()
        due = loop.time() + CHECK_INTERVAL_SECONDS
        resumed_at = 0.0
        while True:
            await asyncio.sleep(due - loop.time())
            now = loop.time()
            if now - due > STALL_SECONDS:
                # The messages that nodes sent during the stall have not been read yet.
                resumed_at = now
            due = now + CHECK_INTERVAL_SECONDS
            self._expire_sessions(now - max(self._epochs.started_at, resumed_at), now)
            await self._maintain_sessions(now)

    def _expire_sessions(self, waited_seconds: float, now: float) -> None:
        timeout_seconds = RECONNECT_TIMEOUT_SECONDS + reconnect_grace_seconds(len(self._nodes))
        if not self._epochs.is_connected or waited_seconds <= timeout_seconds:
            return
        for node, session in self._connected_sessions().items():
            idle_seconds = now - max(session.received_at, session.board_changed_at)
            if not session.has_reported or (session.is_unverified and idle_seconds > PING_TIMEOUT_SECONDS):
                self._presence.connection_lost(node, session)

    async def _maintain_sessions(self, now: float) -> None:
        connected = self._connected_sessions()
        async with TaskGroup() as group:
            group.create_task(self._leases.renew_some(list(connected)), name="hub-leases")
            for node, session in connected.items():
                if session.is_unverified:
                    self._ping(node)
                if is_ack_overdue(session.sync, now):
                    group.create_task(self._probe(node, session), name=f"hub-probe-{node}")

    def _connected_sessions(self) -> dict[str, NodeSession]:
        return {
            node: session
            for node, session in self._sessions
            if session.connectivity is NodeConnectivity.CONNECTED
        }

    async def _probe(self, node: str, session: NodeSession) -> None:
        try:
            await self._downlink.send_probe(node, session)
        except Disconnected as error:
            log.debug(
                "cannot send node %s the empty message that lets it detect lost messages: %s", node, error
            )

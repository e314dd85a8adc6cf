"""Notifies all nodes whenever the server has connected to the MQTT broker.

Each period in which the server is connected has an ID, called an epoch. The sequence numbers of messages
restart in each epoch.
"""

import asyncio
import logging
from collections.abc import Iterable
from functools import partial

from edgekube.protocol.base import ConnectionState, Disconnected, Transport
from edgekube.server.hub.downlink.sender import Downlink
from edgekube.server.hub.lifecycle.presence import NodePresence
from edgekube.server.hub.sessions.registry import NodeSessions

log = logging.getLogger(__name__)

HELLO_INTERVAL_SECONDS = 60


class EpochAnnouncer:
    """Tracks the server's own connections to the MQTT broker, and broadcasts HELLO messages.

    Messages in both directions may be lost while one of the connections is down. Each HELLO carries an ID
    (the epoch) that changes when the server reconnects. When a node sees a new epoch, it requests a resync
    and repeats its reports.
    """

    def __init__(
        self,
        transports: Iterable[Transport],
        sessions: NodeSessions,
        *,
        downlink: Downlink,
        presence: NodePresence,
    ) -> None:
        self._sessions = sessions
        self._downlink = downlink
        self._presence = presence
        self._disconnected = set(transports)
        self._connected = asyncio.Event()
        self.started_at = 0.0
        """When the current epoch started, in seconds on the monotonic clock."""
        for transport in tuple(self._disconnected):
            transport.on_connection_change(partial(self._connection_changed, transport))

    @property
    def is_connected(self) -> bool:
        """Whether all of the server's connections to the MQTT broker are up."""
        return self._connected.is_set()

    async def run(self) -> None:
        """Broadcast a HELLO message to all nodes after each new connection to the MQTT broker.

        The message is also repeated regularly, so that nodes can detect a lost broadcast.
        """
        while True:
            await self._connected.wait()
            epoch = self._sessions.epoch
            try:
                await self._downlink.broadcast_hello()
            except Disconnected as error:
                log.info(
                    "cannot broadcast the HELLO message that announces this server to all nodes: %s", error
                )
            for _ in range(HELLO_INTERVAL_SECONDS):
                await asyncio.sleep(1)
                if epoch != self._sessions.epoch:
                    break

    def _connection_changed(self, transport: Transport, state: ConnectionState) -> None:
        self._presence.ignore_recent_wills()
        if state is ConnectionState.DISCONNECTED:
            self._disconnected.add(transport)
            self._connected.clear()
            return
        self._disconnected.discard(transport)
        if self._disconnected:
            return
        self._sessions.start_epoch()
        self.started_at = asyncio.get_running_loop().time()
        self._connected.set()

"""Resynchronizes the agent's cached objects with the server when messages may have been lost.

This module sends the resync requests and runs the timers. The module `resync_state` defines the state
machine.
"""

import asyncio

from edgekube.agent.link.connection import HubConnection
from edgekube.agent.link.desired_state import DesiredState
from edgekube.agent.link.hub_sequences import HubSequences
from edgekube.agent.link.reporter import UsedServicesReporter
from edgekube.agent.link.resync_state import (
    FIRST_TIMEOUT_SECONDS,
    ResyncEvent,
    ResyncState,
    plan_retry,
    transition,
)
from edgekube.lib.tasks import time_limit
from edgekube.protocol.digest import shorten
from edgekube.protocol.wire import MessageKind, Resync

MIN_INTERVAL_SECONDS = 0.5
"""The shortest time between two requests, however many reasons for a resync occur."""


class ResyncLoop:
    """Sends RESYNC requests until the server has sent a complete snapshot of the node's objects."""

    def __init__(
        self,
        connection: HubConnection,
        desired: DesiredState,
        *,
        sequences: HubSequences,
        used_services: UsedServicesReporter,
    ) -> None:
        self._connection = connection
        self._desired = desired
        self._sequences = sequences
        self._used_services = used_services
        self._wakeup = asyncio.Event()
        self.state = ResyncState.REQUEST_DUE
        self.completed = asyncio.Event()

    def handle(self, event: ResyncEvent) -> None:
        """Apply an event to the resync state machine, and wake the loop that sends resync requests."""
        self.state = transition(self.state, event)
        self._wakeup.set()
        if event is ResyncEvent.SNAPSHOT_COMPLETE:
            self.completed.set()

    async def run(self) -> None:
        """Request a resynchronization of the agent's cached objects whenever one is needed.

        The requests go to the server. This runs until it is canceled.
        """
        timeout_seconds = FIRST_TIMEOUT_SECONDS
        while True:
            await self._connection.connected.wait()
            self._wakeup.clear()
            if self.state is ResyncState.IN_SYNC:
                timeout_seconds = FIRST_TIMEOUT_SECONDS
                await self._wakeup.wait()
                continue
            await self._send_request()
            await asyncio.sleep(MIN_INTERVAL_SECONDS)
            try:
                async with time_limit(timeout_seconds):
                    await self._wakeup.wait()
            except TimeoutError:
                self.handle(ResyncEvent.TIMED_OUT)
                retry = plan_retry(timeout_seconds)
                timeout_seconds = retry.timeout_seconds
                # The snapshot may have arrived and been dropped as a duplicate.
                self._sequences.restart()
                if retry.accept_stale:
                    self._sequences.accept_stale()

    async def _send_request(self) -> None:
        self.state = transition(self.state, ResyncEvent.REQUEST_SENT)
        digest, checksums = shorten(self._desired.digest)
        request = Resync(digest, checksums, self._used_services.current)
        await self._connection.publish(self._connection.sequence.encode(MessageKind.RESYNC, request))

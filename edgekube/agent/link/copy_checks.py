"""Reports when this node's standby copies were last equal to their volumes."""

import asyncio
import math

from edgekube.agent.link.outbox import Outbox
from edgekube.api.edge.copy_evidence import copy_id
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.client.control.object_cache import Lister
from edgekube.protocol.wire import CopyChecks, MessageKind

BATCH_SECONDS = 30.0
"""The time that a confirmation waits for others, which limits the traffic of idle volumes."""
_SLOT = "copy-checks"


class CopyCheckReporter:
    """Queues one message for all copies. The caller must wake the sender after each call."""

    def __init__(self, outbox: Outbox, volumes: Lister[LocalVolume]) -> None:
        self._outbox = outbox
        self._volumes = volumes
        self._times: dict[int, int] = {}

    def confirm(self, copy: int, data_at: float) -> None:
        """Record that the copy with an ID has the data of the moment `data_at` on the event loop's clock."""
        self._times[copy] = math.floor(data_at)
        known = {copy_id(volume, each.node) for volume in self._volumes for each in volume.spec.placements}
        self._times = {each: time for each, time in self._times.items() if each in known}
        self._outbox.put(
            _SLOT,
            MessageKind.COPY_CHECKS,
            CopyChecks(tuple(self._times.items())),
            retain=True,
            needs_confirmation=False,
            due=asyncio.get_running_loop().time() + BATCH_SECONDS,
        )

    def flush(self) -> None:
        """End the wait of the queued confirmations, so that they accompany a changed status."""
        if item := self._outbox.get(_SLOT):
            item.due = 0.0

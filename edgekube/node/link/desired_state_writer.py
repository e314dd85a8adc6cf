"""Saves the Kubernetes object changes from the server on disk, in the background.

Each change is acknowledged to the server once it is stored.
"""

import asyncio
import logging
from collections.abc import Callable

from edgekube.node.link.desired_state_file import DesiredStateFile, Record
from edgekube.node.link.hub_sequences import HubSequences
from edgekube.transport.wire import Ack

log = logging.getLogger(__name__)

RETRY_SECONDS = 30.0
"""The time until a failed write is repeated."""


class DesiredStateWriter:
    """Saves the Kubernetes object changes from the server on disk, in batches.

    Changes that arrive during a write are combined into the next batch.

    Args:
        file: The file to append to.
        sequences: The source of the message sequence numbers to acknowledge.
        is_complete: Whether the file already contains all objects that this node needs.
        send_ack: Queues an acknowledgment for the server.
    """

    def __init__(
        self,
        file: DesiredStateFile,
        sequences: HubSequences,
        *,
        is_complete: bool,
        send_ack: Callable[[Ack], None],
    ) -> None:
        self._file = file
        self._sequences = sequences
        self._is_complete = is_complete
        self._send_ack = send_ack
        self._unsaved: list[Record] = []
        self._is_ack_due = False
        self._wakeup = asyncio.Event()

    def add(self, record: Record) -> None:
        """Queue a batch of object changes for the next write to disk.

        A batch that changes nothing is skipped to reduce wear on the SD card.
        """
        completeness_changed = record.complete is not None and record.complete != self._is_complete
        if completeness_changed:
            self._is_complete = bool(record.complete)
        if record.deltas or completeness_changed:
            self._unsaved.append(record)

    def write_soon(self, *, acknowledge: bool) -> None:
        """Start writing the queued object changes to disk.

        If `acknowledge` is true, the changes are acknowledged to the server once they are stored.
        """
        self._is_ack_due = self._is_ack_due or acknowledge
        self._wakeup.set()

    async def run(self) -> None:
        """Write object changes to disk and acknowledge them to the server, until canceled."""
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            # The ACK must not cover messages that arrive during the write.
            ack = self._sequences.acknowledgment() if self._is_ack_due else None
            self._is_ack_due = False
            batch = self._unsaved
            self._unsaved = []
            if batch and not await self._write(batch):
                self._unsaved = batch + self._unsaved
                self.write_soon(acknowledge=ack is not None)
                await asyncio.sleep(RETRY_SECONDS)
            elif ack is not None:
                self._send_ack(ack)

    async def _write(self, batch: list[Record]) -> bool:
        deltas = tuple(delta for record in batch for delta in record.deltas)
        complete = next((record.complete for record in reversed(batch) if record.complete is not None), None)
        try:
            await asyncio.to_thread(self._file.append, Record(deltas, complete))
        except OSError as error:
            log.error("cannot write the desired state to disk, retrying: %s", error)  # noqa: TRY400
            return False
        return True

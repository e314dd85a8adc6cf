"""Saves the Kubernetes object changes from the server on disk, in the background.

Each change is acknowledged to the server once it is stored.
"""

import asyncio
import threading
from collections.abc import Callable

from edgekube.agent.link.desired_state_file import DesiredStateFile, Record
from edgekube.agent.link.hub_sequences import HubSequences
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.tasks import time_limit_at
from edgekube.protocol.wire import Ack

RETRY_SECONDS = 30.0
"""The time until a failed write is repeated."""
NOT_SAVED = "DesiredStateNotSaved"


class DesiredStateWriter:
    """Saves the Kubernetes object changes from the server on disk, in batches.

    Changes that arrive during a write are combined into the next batch.

    Args:
        file: The file to append to.
        sequences: The source of the message sequence numbers to acknowledge.
        is_complete: Whether the file already contains all objects that this node needs.
        send_ack: Queues an acknowledgment for the server.
        problems: Receives failures to write.
    """

    def __init__(
        self,
        file: DesiredStateFile,
        sequences: HubSequences,
        *,
        is_complete: bool,
        send_ack: Callable[[Ack], None],
        problems: Problems,
    ) -> None:
        self._file = file
        self._file_lock = threading.Lock()
        self._sequences = sequences
        self._is_complete = is_complete
        self._send_ack = send_ack
        self._problems = problems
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
        # Changes are still saved while a failed write of the second copy waits for its retry.
        retry_copy_at: float | None = None
        loop = asyncio.get_running_loop()
        while True:
            self._wakeup.clear()
            if not await self._save_and_acknowledge():
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if retry_copy_at is None or loop.time() >= retry_copy_at:
                retry_copy_at = None if await self._keep_copy_current() else loop.time() + RETRY_SECONDS
            try:
                async with time_limit_at(retry_copy_at):
                    await self._wakeup.wait()
            except TimeoutError:
                retry_copy_at = None

    async def _save_and_acknowledge(self) -> bool:
        """Write the queued changes, and return whether that succeeded. Otherwise, they stay queued."""
        # The ACK must not cover messages that arrive during the write.
        ack = self._sequences.acknowledgment() if self._is_ack_due else None
        self._is_ack_due = False
        is_saved = not self._unsaved
        try:
            if self._unsaved:
                self._unsaved = [_combine(self._unsaved)]
                if is_saved := await self._write(self._unsaved[0]):
                    del self._unsaved[0]
        finally:
            if not is_saved:
                self.write_soon(acknowledge=ack is not None)
        if is_saved and ack is not None:
            self._send_ack(ack)
        return is_saved

    def _append(self, record: Record) -> None:
        # The thread of a canceled run may still be writing.
        with self._file_lock:
            self._file.append(record)

    async def _write(self, record: Record) -> bool:
        try:
            await asyncio.to_thread(self._append, record)
        except OSError as error:
            self._report(
                f"The agent cannot save the desired state: {error.strerror}. "
                "After a reboot without the server, this node would run outdated pods"
            )
            return False
        return True

    def _update_copy(self) -> None:
        with self._file_lock:
            self._file.update_copy()

    async def _keep_copy_current(self) -> bool:
        """Repeat a failed write of the second copy, and return whether everything is now stored twice."""
        try:
            if self._file.has_outdated_copy:
                await asyncio.to_thread(self._update_copy)
        except OSError as error:
            self._report(
                f"The agent cannot save the second copy of the desired state: {error.strerror}. "
                "If the first is damaged too, this node would run outdated pods without the server"
            )
            return False
        self._problems.clear(NOT_SAVED)
        return True

    def _report(self, message: str) -> None:
        self._problems.report(
            Problem(reason=NOT_SAVED, message=message, values={"path": str(self._file.directory.parent)})
        )


def _combine(records: list[Record]) -> Record:
    """Keep only the last change of each object, which also bounds the memory while the disk is unwritable."""
    deltas = {delta.key: delta for record in records for delta in record.deltas}
    complete = next((record.complete for record in reversed(records) if record.complete is not None), None)
    return Record(tuple(deltas.values()), complete)

"""Save the history of the nodes to the disk, within a small budget of flash writes.

Metrics are saved every 15 minutes. Interruptions are saved within seconds, because the fault that causes one
may reach the server next. If they are frequent, they also wait for the periodic save. A server therefore
writes about 100 times a day, and never more than about 200 times.
"""

import asyncio
import logging
import time
from collections import deque
from contextlib import suppress

from edgekube.api.kinds.edgekube_v1 import BOARDS, INTERRUPTIONS, Board, Interruption
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import Lister
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock
from edgekube.lib.rate_limit import TokenBucket
from edgekube.lib.supervisor import LoopGroup
from edgekube.lib.tasks import time_limit, time_limit_at
from edgekube.server.health.history import STEP_SECONDS, UsageHistory
from edgekube.server.health.history_file import MAX_INTERRUPTIONS, HistoryFile, HistoryRecord

log = logging.getLogger(__name__)

SAVE_SECONDS = 3 * STEP_SECONDS
BATCH_SECONDS = 5.0
"""The interruptions that change within this time are saved together."""
EARLY_SAVES = 10
"""The number of early saves in a row. After that, one is allowed for each periodic save."""
FINAL_SAVE_TIMEOUT_SECONDS = 2.0
MAX_UNWRITTEN_RECORDS = 16
"""The number of records that are kept in memory while the disk cannot be written."""


class HistoryRecorder:
    """Appends new metrics, changed interruptions and changed boot IDs to a server's history file."""

    name = "history-recorder"

    def __init__(
        self,
        file: HistoryFile,
        usage: UsageHistory,
        *,
        boards: Lister[Board],
        interruptions: Lister[Interruption],
        clock: Clock = time.time,
    ) -> None:
        self._file = file
        self._usage = usage
        self._boards = boards
        self._clock = clock
        self._changed: dict[str, Interruption] = {}
        self._has_changes = asyncio.Event()
        self._boot_ids: dict[str, str] = {}
        self._unwritten: deque[HistoryRecord] = deque(maxlen=MAX_UNWRITTEN_RECORDS)
        self._early_saves = TokenBucket(1 / SAVE_SECONDS, EARLY_SAVES)
        interruptions.subscribe(self._interruption_changed)

    async def run(self) -> None:
        """Save the history until canceled, and once more after that."""
        now = asyncio.get_running_loop().time
        # The first record shows that the server has run, even if it loses power soon afterward.
        due = now() + BATCH_SECONDS
        try:
            while True:
                with suppress(TimeoutError):
                    async with time_limit_at(due):
                        await self._has_changes.wait()
                        await asyncio.sleep(BATCH_SECONDS if self._early_saves.take(now()) else SAVE_SECONDS)
                if now() >= due - 1:
                    due = now() + SAVE_SECONDS
                await self._save(is_final=False)
        finally:
            with suppress(TimeoutError):
                async with time_limit(FINAL_SAVE_TIMEOUT_SECONDS):
                    await self._save(is_final=True)

    async def _save(self, *, is_final: bool) -> None:
        # The boot ID of an offline node is the one from before its outage, and so is the saved one.
        boot_ids = {board.metadata.uid: board.boot_id for board in self._boards if board.is_online}
        had_failed = bool(self._unwritten)
        self._unwritten.append(
            HistoryRecord(
                time=round(self._clock()),
                is_final=is_final,
                usage=self._usage.take_unsaved(),
                interruptions=tuple(self._changed.values()),
                boot_ids={uid: each for uid, each in boot_ids.items() if each != self._boot_ids.get(uid)},
            )
        )
        self._boot_ids = boot_ids
        self._changed = {}
        self._has_changes.clear()
        try:
            await asyncio.to_thread(self._file.append, tuple(self._unwritten))
        except OSError as error:
            if not had_failed:
                log.warning("cannot save the history of the nodes to %s: %s", self._file.path, error.strerror)
        else:
            self._unwritten.clear()

    def _interruption_changed(self, old: Interruption | None, new: Interruption | None) -> None:
        # Deletions are not saved. A follower sees all interruptions disappear when the leader changes.
        if new is not None:
            self._changed[new.metadata.name] = new
            self._has_changes.set()
        elif old is not None and len(self._changed) > MAX_INTERRUPTIONS:
            self._changed.pop(old.metadata.name, None)


async def record_on_follower(file: HistoryFile, client: Client) -> None:
    """Record the history that the leading server publishes, until canceled.

    Each of several servers thus has the history if it becomes the leader. This needs no extra network
    traffic, because every server already has a copy of the Boards and Interruptions in its memory.
    """
    informers = Informers(client)
    boards = informers.of(BOARDS)
    usage = UsageHistory(boards)
    recorder = HistoryRecorder(file, usage, boards=boards, interruptions=informers.of(INTERRUPTIONS))
    async with file.recording, LoopGroup() as group:
        group.start(informers)
        await boards.synced.wait()
        group.start(usage)
        group.start(recorder)

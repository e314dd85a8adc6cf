"""Record when each problem of a node started and ended, and when the server itself was down."""

import asyncio
import time
import uuid
from dataclasses import dataclass, field
from itertools import count

from msgspec.structs import replace

from edgekube.api.kinds.edgekube_v1 import Board, Interruption
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1
from edgekube.client.control.index import Index
from edgekube.client.control.object_cache import Lister, ObjectCache
from edgekube.lib.clock import Clock, format_time, parse_time
from edgekube.lib.problems import Problem
from edgekube.server.health.history_file import MAX_INTERRUPTIONS, MAX_PER_BOARD, HistoryRecord
from edgekube.server.health.plan import OFFLINE_MESSAGES

OFFLINE_KEY = ""
"""The key for all problems of an offline node. The presumed cause may change during a single outage."""
OUTCOMES = {
    (False, False): ("ConnectionLoss", "Connection lost"),
    (False, True): ("PowerLoss", "Power lost"),
    (True, False): ("Stopped", "Agent stopped"),
    (True, True): ("Reboot", "Planned restart"),
}
"""The type and summary of an outage that has ended.

The key is whether the agent announced its shutdown, and whether the node has rebooted since.
"""
SERVER_DOWN = "ServerDown"
REPORT_SECONDS = 300.0
"""The time after an outage of a node or of the server within which a new boot ID belongs to that outage."""
CLOCK_CHECK_SECONDS = 60.0
"""The interval at which the clock is checked. It is also the smallest step that causes a correction."""


def _cause(problem: Problem) -> tuple[str, str]:
    """Return the type and the summary of a problem's interruption."""
    if problem.reason == "OtherCondition":
        return problem.values["condition"], problem.values["condition"]
    return problem.reason, problem.title


def _problems(board: Board) -> dict[str, Problem]:
    if board.status == "Joining":
        return {}
    return {_cause(problem)[0] if board.is_online else OFFLINE_KEY: problem for problem in board.problems}


@dataclass(slots=True)
class _NodeState:
    """The recorded state of one node.

    Attributes:
        boot_id: The node's boot ID when it was last online.
        ongoing: The interruptions that have not ended, by problem type or `OFFLINE_KEY`.
        last_outage: The most recent outage that has ended, and its end on the monotonic clock.
    """

    boot_id: str = ""
    ongoing: dict[str, Key] = field(default_factory=dict)
    last_outage: tuple[Key, float] | None = None


class InterruptionLog:
    """Records when each problem of a node starts and ends, in the cache `interruptions`.

    It detects problems by watching Boards (node health summaries). It uses the server's clock, because a
    node's clock may be wrong.
    """

    name = "interruptions"

    def __init__(self, boards: Lister[Board], *, clock: Clock = time.time) -> None:
        self.interruptions: ObjectCache[Interruption] = ObjectCache(synced=boards.synced)
        self._boards = boards
        self._of_board = Index(self.interruptions, lambda each: (each.node,))
        self._nodes: dict[str, _NodeState] = {}
        self._saved_boot_ids: dict[str, str] = {}
        self._last_save: HistoryRecord | None = None
        """The time and the kind of the last save before the server went down, if it did."""
        self._clock = clock
        self._monotonic = asyncio.get_running_loop().time
        self._started_at = self._monotonic()
        self._stamps: dict[Key, dict[str, float]] = {}
        """The monotonic times at which the fields `start` and `end` were set, by interruption."""
        self._numbers = count(1)
        boards.subscribe(self._changed)

    def restore(self, saved: HistoryRecord, *, was_server_down: bool) -> None:
        """Continue the saved history. Call this before the first Board exists.

        Args:
            was_server_down: False if this server was following another leader until now.
        """
        self._saved_boot_ids = saved.boot_ids
        for each in saved.interruptions:
            self.interruptions.set(replace(each, metadata=replace(each.metadata, resource_version="")))
            self._numbers = count(int(each.metadata.name) + 1)
            if not each.end:
                kind = OFFLINE_KEY if each.type in OFFLINE_MESSAGES else each.type
                self._nodes.setdefault(each.node, _NodeState()).ongoing[kind] = key_of(each)
        if was_server_down and saved.time:
            self._last_save = HistoryRecord(time=saved.time, is_final=saved.is_final)
            summary = "Server stopped" if saved.is_final else "Server lost power or crashed"
            self._end(self._begin(None, (SERVER_DOWN, summary), start=format_time(saved.time)))

    async def run(self) -> None:
        """Correct the recorded times whenever the server's clock is set, until canceled.

        After a power cut, a board without a real-time clock continues with the time of its shutdown until it
        reaches a time server. Without the correction, an outage of hours would appear to last seconds.
        """
        offset = self._clock() - self._monotonic()
        await self._boards.synced.wait()
        for name in {each.node for each in self.interruptions} - {""}:
            if self._boards.get(Key("", name)) is None:
                self._forget(name)
        while True:
            await asyncio.sleep(CLOCK_CHECK_SECONDS)
            if abs(offset - (offset := self._clock() - self._monotonic())) > CLOCK_CHECK_SECONDS:
                for key, stamps in self._stamps.items():
                    self._set_times(key, **{name: format_time(at + offset) for name, at in stamps.items()})

    def _changed(self, old: Board | None, new: Board | None) -> None:
        if new is None:
            assert old is not None
            self._forget(old.metadata.name)
            return
        meta = new.metadata
        is_new_node = meta.uid not in self._saved_boot_ids
        if (
            old is None
            and is_new_node
            and any(each.start < meta.creation_timestamp for each in self._of_board.of(meta.name))
        ):
            # The saved entries belong to a deleted node that had the same name.
            self._forget(meta.name)
        node = self._nodes.setdefault(meta.name, _NodeState())
        node.boot_id = node.boot_id or self._saved_boot_ids.get(meta.uid) or new.boot_id
        problems = _problems(new)
        for kind in node.ongoing.keys() - problems.keys():
            key = node.ongoing.pop(kind)
            self._end(key)
            if kind == OFFLINE_KEY:
                node.last_outage = (key, self._monotonic())
                self._set_outcome(key, has_rebooted=False)
        if new.is_online and new.boot_id and new.boot_id != node.boot_id:
            node.boot_id = new.boot_id
            self._note_reboot(new, node)
        self._note_problems(old, new, ongoing=node.ongoing)

    def _note_reboot(self, board: Board, node: _NodeState) -> None:
        """Record that a node has a new boot ID.

        A node counts as online as soon as it connects, so the new boot ID may arrive a moment after the end
        of its outage. There is no such outage if the node rebooted quickly, or while the server was down.
        """
        now = self._monotonic()
        outage = node.last_outage
        node.last_outage = None
        if outage is not None and now - outage[1] < REPORT_SECONDS:
            self._set_outcome(outage[0], has_rebooted=True)
        elif self._last_save is not None and now - self._started_at < REPORT_SECONDS:
            is_planned = self._last_save.is_final
            outcome = (
                ("Reboot", "Restarted while the server was stopped") if is_planned else OUTCOMES[False, True]
            )
            self._end(self._begin(board, outcome, start=format_time(self._last_save.time)))
        else:
            self._end(self._begin(board, OUTCOMES[False, True]))

    def _note_problems(self, old: Board | None, new: Board, *, ongoing: dict[str, Key]) -> None:
        for kind, problem in _problems(new).items():
            if kind in ongoing:
                known = self.interruptions.get(ongoing[kind])
                # A stopped node appears as Offline to a server that has started after it stopped.
                if known is not None and known.type != "Stopped":
                    self._set_cause(ongoing[kind], _cause(problem))
            elif old is None:
                since = max(problem.since, new.metadata.creation_timestamp)
                start = since if parse_time(since) < self._clock() else ""
                ongoing[kind] = self._begin(new, _cause(problem), start=start)
            # Every agent is NotReady while it starts.
            elif kind != "NotReady" or old.status == "Ready":
                ongoing[kind] = self._begin(new, _cause(problem))

    def _begin(self, board: Board | None, cause: tuple[str, str], *, start: str = "") -> Key:
        """Add an interruption and return its key.

        Args:
            board: The affected node, or None for the server.
            cause: The type and the summary.
            start: The time at which it began, or "" for now.
        """
        name = board.metadata.name if board else ""
        own = self._of_board.of(name)
        if len(own) >= MAX_PER_BOARD or len(self.interruptions) >= MAX_INTERRUPTIONS:
            candidates = own if len(own) >= MAX_PER_BOARD else tuple(self.interruptions)
            self._delete(next((each for each in candidates if each.end), candidates[0]))
        key = Key("", f"{next(self._numbers):06}")
        self._stamps[key] = {} if start else {"start": self._monotonic()}
        start = start or format_time(self._clock())
        self.interruptions.set(
            Interruption(
                metadata=meta_v1.ObjectMeta(name=key.name, uid=str(uuid.uuid4()), creation_timestamp=start),
                node=name,
                zone=board.zone if board else "",
                type=cause[0],
                summary=cause[1],
                start=start,
            )
        )
        return key

    def _end(self, key: Key) -> None:
        if self.interruptions.get(key) is not None:
            self._stamps.setdefault(key, {})["end"] = self._monotonic()
            self._set_times(key, end=format_time(self._clock()))

    def _set_times(self, key: Key, *, start: str = "", end: str = "") -> None:
        if known := self.interruptions.get(key):
            start = start or known.start
            self.interruptions.set(replace(known, start=start, end=end and max(start, end)))

    def _set_outcome(self, key: Key, *, has_rebooted: bool) -> None:
        if known := self.interruptions.get(key):
            self._set_cause(key, OUTCOMES[known.type in {"Stopped", "Rebooting"}, has_rebooted])

    def _set_cause(self, key: Key, cause: tuple[str, str]) -> None:
        if (known := self.interruptions.get(key)) and (known.type, known.summary) != cause:
            self.interruptions.set(replace(known, type=cause[0], summary=cause[1]))

    def _forget(self, name: str) -> None:
        self._nodes.pop(name, None)
        for each in self._of_board.of(name):
            self._delete(each)

    def _delete(self, interruption: Interruption) -> None:
        self._stamps.pop(key_of(interruption), None)
        self.interruptions.delete(key_of(interruption))

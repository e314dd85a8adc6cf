"""Record when each problem of a node started and ended, in a bounded in-memory log."""

import time
import uuid
from itertools import count

from msgspec.structs import replace

from edgekube.api.kinds.edgekube_v1 import Board, BoardProblem, Interruption
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1
from edgekube.control.index import Index
from edgekube.control.object_cache import Lister, ObjectCache
from edgekube.lib.clock import Clock, format_time

MAX_INTERRUPTIONS = 1000
MAX_PER_BOARD = 50
"""The limit per node prevents a flapping or malicious node from displacing the entries of other nodes."""
OFFLINE_KEY = ""
"""The key for all problems of an offline node. The presumed cause may change during a single outage."""
OUTCOMES = {
    (False, False): ("LinkLoss", "Connection lost"),
    (False, True): ("PowerLoss", "Power lost"),
    (True, False): ("Stopped", "Agent stopped"),
    (True, True): ("Reboot", "Planned restart"),
}
"""The type and summary of an outage that has ended.

The key is whether the agent announced its shutdown, and whether the node has rebooted since.
"""


def _problems(board: Board | None) -> dict[str, BoardProblem]:
    if board is None or board.status == "Joining":
        return {}
    return {problem.type if board.is_online else OFFLINE_KEY: problem for problem in board.problems}


class InterruptionLog:
    """Records when each problem of a node starts and ends, in the cache `interruptions`.

    It detects problems by watching Boards (node health summaries). It uses the server's clock, because a
    node's clock may be wrong.
    """

    def __init__(self, boards: Lister[Board], *, clock: Clock = time.time) -> None:
        self.interruptions: ObjectCache[Interruption] = ObjectCache(synced=boards.synced)
        self._of_board = Index(self.interruptions, lambda each: (each.board,))
        self._ongoing: dict[tuple[str, str], Key] = {}
        self._clock = clock
        self._numbers = count(1)
        boards.subscribe(self._changed)

    def _changed(self, old: Board | None, new: Board | None) -> None:
        before = _problems(old)
        after = _problems(new)
        if old is not None:
            for kind in before.keys() - after.keys():
                self._end(old, new, kind=kind)
            if new is None:
                for each in self._of_board.of(old.metadata.name):
                    self.interruptions.delete(key_of(each))
            elif old.is_online and old.boot_id != new.boot_id:
                self._correct_outcome(new.metadata.name)
        if new is not None:
            self._note_problems(old, new)

    def _correct_outcome(self, name: str) -> None:
        """Update the recorded cause of a node's last outage after learning that the node rebooted.

        A node counts as online as soon as it connects. The new boot ID that reveals the reboot may arrive a
        moment later.
        """
        booted = {
            OUTCOMES[was_stopped, False][0]: OUTCOMES[was_stopped, True] for was_stopped in (False, True)
        }
        outages = [each for each in self._of_board.of(name) if (each.type, each.summary) in OUTCOMES.values()]
        if outages and (outcome := booted.get(outages[-1].type)):
            self.interruptions.set(replace(outages[-1], type=outcome[0], summary=outcome[1]))

    def _note_problems(self, old: Board | None, new: Board) -> None:
        before = _problems(old)
        name = new.metadata.name
        for kind, problem in _problems(new).items():
            if kind == "NotReady" and old is not None and old.status != "Ready":
                continue  # Every agent is NotReady while it starts.
            if kind not in before:
                now = format_time(self._clock())
                start = now if old else min(now, max(problem.since, new.metadata.creation_timestamp))
                self._ongoing[name, kind] = self._begin(new, problem, start=start)
            elif problem.type != before[kind].type and (
                known := self.interruptions.get(self._ongoing[name, kind])
            ):
                self.interruptions.set(replace(known, type=problem.type, summary=problem.summary))

    def _begin(self, board: Board, problem: BoardProblem, *, start: str) -> Key:
        own = self._of_board.of(board.metadata.name)
        if len(own) >= MAX_PER_BOARD or len(self.interruptions) >= MAX_INTERRUPTIONS:
            candidates = own if len(own) >= MAX_PER_BOARD else tuple(self.interruptions)
            self.interruptions.delete(key_of(next((each for each in candidates if each.end), candidates[0])))
        meta = meta_v1.ObjectMeta(
            name=f"{next(self._numbers):06}", uid=str(uuid.uuid4()), creation_timestamp=start
        )
        self.interruptions.set(
            Interruption(
                metadata=meta,
                board=board.metadata.name,
                place=board.place,
                type=problem.type,
                summary=problem.summary,
                start=start,
            )
        )
        return Key("", meta.name)

    def _end(self, old: Board, new: Board | None, *, kind: str) -> None:
        key = self._ongoing.pop((old.metadata.name, kind), None)
        known = self.interruptions.get(key) if key else None
        if known is None or new is None:
            return
        if kind == OFFLINE_KEY:
            outcome, summary = OUTCOMES[old.status == "Stopped", old.boot_id != new.boot_id]
            known = replace(known, type=outcome, summary=summary)
        self.interruptions.set(replace(known, end=max(known.start, format_time(self._clock()))))

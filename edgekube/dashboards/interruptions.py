"""InterruptionLog: when each problem of a board began and ended, bounded and in memory."""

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
"""The second keeps a board that flaps, or lies, from pushing out those of others."""
SILENCE = ""
"""Stands for all problems of a silent board: what the server takes it for may change while it lasts."""
OUTCOMES = {
    (False, False): ("LinkLoss", "No link"),
    (False, True): ("PowerLoss", "Board off"),
    (True, False): ("Stopped", "Agent stopped"),
    (True, True): ("Reboot", "Planned restart"),
}
"""(it said goodbye, it has booted since) → type and summary of a silence that is over."""


def _problems(board: Board | None) -> dict[str, BoardProblem]:
    if board is None or board.status == "Joining":
        return {}
    return {problem.type if board.is_online else SILENCE: problem for problem in board.problems}


class InterruptionLog:
    """Fills `interruptions` from changes of boards. Times are the server's: a board's clock may be wrong."""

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
        """A board counts as back once it is connected; that it has booted may be known a moment later."""
        booted = {OUTCOMES[said, False][0]: OUTCOMES[said, True] for said in (False, True)}
        silences = [
            each for each in self._of_board.of(name) if (each.type, each.summary) in OUTCOMES.values()
        ]
        if silences and (outcome := booted.get(silences[-1].type)):
            self.interruptions.set(replace(silences[-1], type=outcome[0], summary=outcome[1]))

    def _note_problems(self, old: Board | None, new: Board) -> None:
        before = _problems(old)
        name = new.metadata.name
        for kind, problem in _problems(new).items():
            if kind == "NotReady" and old is not None and old.status != "Ready":
                continue  # Every agent starts so.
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
            among = own if len(own) >= MAX_PER_BOARD else tuple(self.interruptions)
            self.interruptions.delete(key_of(next((each for each in among if each.end), among[0])))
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
        if kind == SILENCE:
            outcome, summary = OUTCOMES[old.status == "Stopped", old.boot_id != new.boot_id]
            known = replace(known, type=outcome, summary=summary)
        self.interruptions.set(replace(known, end=max(known.start, format_time(self._clock()))))

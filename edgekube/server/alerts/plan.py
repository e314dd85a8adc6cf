"""Decides which problems one destination must be notified of, and when. The functions do no I/O.

There is no queue of messages. The state has one record for each problem, and a message describes the
difference between these records and what the destination has received. A long outage therefore ends with one
current message. All times are seconds of the monotonic clock.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from edgekube.api.edge.problems import ListedProblem, ProblemList
from edgekube.server.alerts.message import Changes, notice_of
from edgekube.server.alerts.settings import Notice, Status

CONFIRM_SECONDS = 20.0
"""A problem is sent if it is still listed, or listed again, this long after it first appeared."""
QUIET_SECONDS = 20.0
MAX_GROUP_SECONDS = 120.0
"""A message waits until no change has joined it for QUIET_SECONDS, but not longer than this."""
RESOLVE_SECONDS = (60.0, 600.0, 3600.0)
"""The time for which a problem must be absent, by the number of times that it has come back."""
RESTART_SECONDS = 600.0
"""The time that a new leader gets to find a problem again, for example by repeating a failed backup."""
FORGET_SECONDS = 6 * 3600.0
BURST_MESSAGES = 10
BURST_SECONDS = 3600.0
THROTTLED_SECONDS = 600.0
"""The pause after a message that completes a burst. Services block a sender that exceeds their quota."""
OFFLINE_REASONS = frozenset({"Offline", "ZoneOffline", "ExpectedOffline", "Stopped", "Rebooting"})
MAX_RECORDS = 1500
MAX_NAMESPACE_RECORDS = 100
"""Further problems wait for a free record. One namespace thus cannot displace the alerts of the others."""


class Stage(Enum):
    """The progress of one problem at one destination."""

    QUIET = auto()
    """The problem is not confirmed yet, is hidden, or has been delivered as resolved."""
    UNSENT = auto()
    SENT = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """The history of one problem."""

    notice: Notice
    stage: Stage = Stage.QUIET
    first_seen: float | None = None
    """None if the problem has only been seen by an earlier leader."""
    absent_since: float | None = None
    is_gone: bool = False
    """Whether a leader that had listed the problem has seen it disappear."""
    resolutions: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """The records of one destination by problem ID, and the timing of its next message."""

    records: Mapping[str, Record]
    waiting: Mapping[str, float]
    """The time at which each change joined the next message."""
    deliveries: tuple[float, ...] = ()

    def notices(self, stage: Stage) -> dict[str, Notice]:
        """Return the problems that are in one stage, by ID."""
        return {key: each.notice for key, each in self.records.items() if each.stage is stage}

    @property
    def gone(self) -> frozenset[str]:
        """The IDs of the problems that have disappeared, and of which the destination must still learn."""
        return frozenset(
            key for key, each in self.records.items() if each.is_gone and each.stage is not Stage.QUIET
        )


def restore(status: Status) -> State:
    """Return the state with which a new leader starts."""
    stages = {Stage.SENT: status.sent, Stage.UNSENT: status.unsent}
    records = {
        key: Record(notice=notice, stage=stage, is_gone=key in status.gone)
        for stage, notices in stages.items()
        for key, notice in notices.items()
    }
    return State(records=records, waiting={})


def plan(state: State, problems: ProblemList, *, now: float) -> tuple[State, Changes | None]:
    """Return the next state, and the changes to send now. Call `delivered` after they have arrived."""
    visible = _visible(problems)
    listed = set(map(_id, problems.items))
    # A problem can also be missing because its node is offline, or because its namespace is not fully listed.
    truncated = {
        each.subject.namespace
        for each in problems.items
        if each.reason in {"TooManyProblems", "CheckTooExpensive"}
    }
    offline = set(_behind_outages(problems))
    records = _admit(state.records, visible, now=now)
    for key, record in records.items():
        notice = record.notice
        is_unknown = (
            (notice.namespace and notice.namespace in truncated)
            or (notice.namespace, notice.name) in offline
            or (notice.node and ("", notice.node) in offline)
        )
        if key in listed:
            records[key] = _seen(record, visible.get(key), now=now)
        elif is_unknown or not problems.is_complete:
            records[key] = replace(record, absent_since=None)
        elif record.absent_since is None:
            is_gone = record.is_gone or record.first_seen is not None
            records[key] = replace(record, absent_since=now, is_gone=is_gone)

    state = replace(state, records=records)
    sent = state.notices(Stage.SENT)
    unsent = state.notices(Stage.UNSENT)
    changes = Changes(
        new={key: problem for key, problem in visible.items() if key in unsent},
        resolved={key: each for key, each in sent.items() if _has_ended(records[key], now)},
        missed={key: each for key, each in unsent.items() if _has_ended(records[key], now)},
        open_count=len(visible),
    )
    keys = (*changes.new, *changes.resolved, *changes.missed)
    state = replace(state, waiting={key: state.waiting.get(key, now) for key in keys})
    return state, changes if _is_due(state, now) else None


def delivered(state: State, changes: Changes, *, now: float) -> State:
    """Return the state after the destination has accepted a message."""
    records = dict(state.records)
    for key in changes.new:
        records[key] = replace(records[key], stage=Stage.SENT)
    for key in (*changes.resolved, *changes.missed):
        records[key] = replace(records[key], stage=Stage.QUIET, resolutions=records[key].resolutions + 1)
    return State(records=records, waiting={}, deliveries=(*state.deliveries, now)[-BURST_MESSAGES:])


def _id(problem: ListedProblem) -> str:
    """Return the ID of a problem. An outage keeps its ID when its reason changes, as when it spreads."""
    return f"outage of {problem.subject}" if problem.reason in OFFLINE_REASONS else problem.id


def _behind_outages(problems: ProblemList) -> Iterator[tuple[str, str]]:
    """Yield the namespace and name of each offline node, and of the Services and volumes that need it."""
    for each in problems.items:
        if each.reason in OFFLINE_REASONS:
            yield "", each.subject.name
            for subject in each.affects:
                if subject.kind in {"Service", "Volume"}:
                    yield subject.namespace, subject.name


def _visible(problems: ProblemList) -> dict[str, ListedProblem]:
    """Return the problems that deserve an alert.

    A group of nodes is replaced by its members. The group itself would not change when another node fails,
    and would look resolved when it becomes too small.
    """
    groups = {each.id for each in problems.shown if each.members}
    members = (each for each in problems.items if each.folded_into in groups)
    return {
        _id(each): each
        for each in (*members, *problems.shown)
        if not each.members and not each.is_silenced and each.severity != "Info"
    }


def _admit(
    old: Mapping[str, Record], visible: Mapping[str, ListedProblem], *, now: float
) -> dict[str, Record]:
    """Return the records to keep: those in progress, then the visible problems, and then the history."""
    records = {key: each for key, each in old.items() if each.stage is not Stage.QUIET}
    counts = Counter(each.notice.namespace for each in records.values())
    history = (key for key, each in old.items() if _absent_seconds(each, now) < FORGET_SECONDS)
    for key in (*visible, *history):
        namespace = visible[key].subject.namespace if key in visible else old[key].notice.namespace
        has_room = len(records) < MAX_RECORDS and (not namespace or counts[namespace] < MAX_NAMESPACE_RECORDS)
        if has_room and key not in records:
            records[key] = old.get(key) or Record(notice=notice_of(visible[key]))
            counts[namespace] += 1
    return records


def _seen(record: Record, problem: ListedProblem | None, *, now: float) -> Record:
    """Update the record of a listed problem. `problem` is None if it is silenced or folded into its cause."""
    first_seen = now if record.first_seen is None else record.first_seen
    record = replace(record, first_seen=first_seen, absent_since=None, is_gone=False)
    if problem is None:
        return record if record.stage is Stage.SENT else replace(record, stage=Stage.QUIET)
    if record.stage is Stage.QUIET and now - first_seen >= CONFIRM_SECONDS:
        return replace(record, stage=Stage.UNSENT, notice=notice_of(problem))
    return record


def _absent_seconds(record: Record, now: float) -> float:
    return 0.0 if record.absent_since is None else now - record.absent_since


def _has_ended(record: Record, now: float) -> bool:
    damped = RESOLVE_SECONDS[min(record.resolutions, len(RESOLVE_SECONDS) - 1)]
    return _absent_seconds(record, now) >= (damped if record.is_gone else RESTART_SECONDS)


def _is_due(state: State, now: float) -> bool:
    recent = [each for each in state.deliveries if now - each < BURST_SECONDS]
    if not state.waiting or (len(recent) >= BURST_MESSAGES and now - recent[-1] < THROTTLED_SECONDS):
        return False
    times = state.waiting.values()
    return now - max(times) >= QUIET_SECONDS or now - min(times) >= MAX_GROUP_SECONDS

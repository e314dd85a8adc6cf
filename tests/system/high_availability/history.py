"""What clients saw while servers failed, and the promises that it is checked against. Times are monotonic seconds."""

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

LONGEST_SILENCE = 10.0


class Access(NamedTuple):
    """An acknowledged read or increment of the one counter, and the value that it returned."""

    began: float
    ended: float
    value: int


class Reign(NamedTuple):
    """A time in which somebody was sure to lead."""

    began: float
    ended: float
    who: str


@dataclass
class Watch:
    """The revisions that a watcher got after listing at `start`, over however many servers and connections."""

    start: int
    revisions: list[int] = field(default_factory=list)
    expired: bool = False


@dataclass
class History:
    created: list[str] = field(default_factory=list)
    """Marks of acknowledged creates. Their objects have generated names: one applied twice is there twice."""
    stored: list[str] = field(default_factory=list)
    """Marks of the objects that are there in the end."""
    increments: list[Access] = field(default_factory=list)
    reads: list[Access] = field(default_factory=list)
    revisions: list[int] = field(default_factory=list)
    """Of all acknowledged writes."""
    watches: list[Watch] = field(default_factory=list)
    reigns: dict[str, list[Reign]] = field(default_factory=lambda: defaultdict(list))
    """By election."""
    answers: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """By client: when it began, got each successful answer, and ended."""


def silence(times):
    """Return the longest pause, and when it began."""
    return max((later - earlier, earlier) for earlier, later in pairwise(times))


def violations(history):
    """Return a line for each broken promise."""
    return [line for check in (_writes, _counter, _watches, _leaders, _answers) for line in check(history)]


def _repeated(values):
    return [value for value, count in Counter(values).items() if count > 1]


def _writes(history):
    yield from (f"lost: {mark}" for mark in set(history.created) - set(history.stored))
    yield from (f"applied twice: {mark}" for mark in _repeated(history.stored))
    yield from (f"revision given twice: {revision}" for revision in _repeated(history.revisions))


def _counter(history):
    yield from (
        f"two increments won: {value}" for value in _repeated(each.value for each in history.increments)
    )
    accesses = sorted(history.increments + history.reads, key=lambda each: each.ended)
    ends = [each.ended for each in accesses]
    highest = [0, *accumulate((each.value for each in accesses), max)]
    for access in accesses:
        if access.value < (known := highest[bisect_left(ends, access.began)]):
            yield f"stale: {access} after {known} was acknowledged"


def _watches(history):
    happened = set(history.revisions).union(*(watch.revisions for watch in history.watches))
    for watch in history.watches:
        seen = [watch.start, *watch.revisions]
        yield from (
            f"out of order: {later} after {earlier}" for earlier, later in pairwise(seen) if later <= earlier
        )
        end = max(seen if watch.expired else seen + history.revisions)
        yield from (
            f"not watched: {each}" for each in sorted(happened - set(seen)) if watch.start < each <= end
        )


def _leaders(history):
    for election, reigns in history.reigns.items():
        until = {}
        for reign in sorted(reigns):
            for other in [who for who, end in until.items() if who != reign.who and end > reign.began]:
                yield f"two leaders of {election}: {other} and {reign}"
            until[reign.who] = max(until.get(reign.who, 0), reign.ended)


def _answers(history):
    for client, times in history.answers.items():
        for earlier, later in pairwise(times):
            if later - earlier > LONGEST_SILENCE:
                yield f"no answer: {client} for {later - earlier:.1f} s from {earlier:.0f}"

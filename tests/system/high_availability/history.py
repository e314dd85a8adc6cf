"""Records what clients observed while servers failed, and checks it for consistency violations.

All times are in seconds on the monotonic clock.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

MAX_GAP_SECONDS = 10.0


class Access(NamedTuple):
    """An acknowledged read or increment of the shared counter, and the value that it returned."""

    started_at: float
    ended_at: float
    value: int


class LeaderTerm(NamedTuple):
    """An interval during which one candidate was certain to be the leader."""

    started_at: float
    ended_at: float
    holder: str


@dataclass
class Watch:
    """The revisions that a watcher received after listing at `start`, across all its reconnections."""

    start: int
    revisions: list[int] = field(default_factory=list)
    expired: bool = False


@dataclass
class History:
    created: list[str] = field(default_factory=list)
    """The unique markers of acknowledged creates.

    The objects have generated names, so a create that is applied twice is stored twice.
    """
    stored: list[str] = field(default_factory=list)
    """The markers of the objects that exist at the end."""
    increments: list[Access] = field(default_factory=list)
    reads: list[Access] = field(default_factory=list)
    revisions: list[int] = field(default_factory=list)
    """The revisions of all acknowledged writes."""
    watches: list[Watch] = field(default_factory=list)
    leader_terms: dict[str, list[LeaderTerm]] = field(default_factory=lambda: defaultdict(list))
    """The leadership terms, by the name of the election."""
    response_times: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """For each client, the times of its start, of each successful response, and of its end."""


def longest_gap(times):
    """Return the longest gap between consecutive times, and the time at which it began."""
    return max((later - earlier, earlier) for earlier, later in pairwise(times))


def violations(history):
    """Return one line for each violation in the history."""
    return [
        line for check in (_writes, _counter, _watches, _leaders, _availability) for line in check(history)
    ]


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
    accesses = sorted(history.increments + history.reads, key=lambda each: each.ended_at)
    ends = [each.ended_at for each in accesses]
    highest = [0, *accumulate((each.value for each in accesses), max)]
    for access in accesses:
        if access.value < (known := highest[bisect_left(ends, access.started_at)]):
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
    for election, leader_terms in history.leader_terms.items():
        until = {}
        for term in sorted(leader_terms):
            for other in [
                holder for holder, end in until.items() if holder != term.holder and end > term.started_at
            ]:
                yield f"two leaders of {election}: {other} and {term}"
            until[term.holder] = max(until.get(term.holder, 0), term.ended_at)


def _availability(history):
    for client, times in history.response_times.items():
        for earlier, later in pairwise(times):
            if later - earlier > MAX_GAP_SECONDS:
                yield f"no answer: {client} for {later - earlier:.1f} s from {earlier:.0f}"

"""Completion indexes of an Indexed Job as text, `1,3-5,7` (JobStatus.completedIndexes)."""

from bisect import bisect_left
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from itertools import chain, islice

from edgekube.api.types import core_v1

COMPLETION_INDEX = "batch.kubernetes.io/job-completion-index"


MAX_INDEXES = 1_000_000
"""Indexes kept in memory for a Job; ten characters of text can name all of 2,147,483,647."""
_DIGITS = 10


def parse_ranges(text: str, limit: int) -> list[range]:
    """Return ranges of indexes below `limit`; what is no number is left out."""
    found = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        start = _number(first)
        stop = _number(last or first) + 1
        if 0 <= start < min(stop, limit):
            found.append(range(start, min(stop, limit)))
    return found


def parse_indexes(text: str, limit: int) -> set[int]:
    """Return the indexes below `limit`; invalid parts are ignored."""
    return set(islice(chain.from_iterable(parse_ranges(text, limit)), MAX_INDEXES))


def count_within(indexes: Iterable[int], ranges: Iterable[range]) -> int:
    """Return how many of the `indexes` are in `ranges`, which do not overlap."""
    ordered = sorted(indexes)
    return sum(bisect_left(ordered, each.stop) - bisect_left(ordered, each.start) for each in ranges)


def format_indexes(indexes: Iterable[int]) -> str:
    """Return indexes as text, with three or more in a row as a range."""
    parts: list[list[int]] = []
    for index in sorted(indexes):
        if parts and parts[-1][1] == index - 1:
            parts[-1][1] = index
        else:
            parts.append([index, index])
    return ",".join(str(a) if a == b else f"{a},{b}" if b == a + 1 else f"{a}-{b}" for a, b in parts)


def index_of(pod: core_v1.Pod) -> int:
    """Return the pod's completion index; -1 if it has none."""
    return _number(pod.metadata.annotations.get(COMPLETION_INDEX, ""))


def _number(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) <= _DIGITS else -1


def free_indexes(count: int, taken: AbstractSet[int], completions: int) -> Collection[int]:
    """Return the lowest `count` indexes that are not in `taken`."""
    free: list[int] = []
    for index in range(completions):
        if len(free) == count:
            break
        if index not in taken:
            free.append(index)
    return free

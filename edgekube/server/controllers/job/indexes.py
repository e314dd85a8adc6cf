"""Parses and formats the completion indexes of an Indexed Job.

`status.completedIndexes` stores them as text such as `1,3-5,7`.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from itertools import chain, islice

from edgekube.api.types import core_v1

COMPLETION_INDEX = "batch.kubernetes.io/job-completion-index"


MAX_INDEXES = 1_000_000
"""The maximum number of indexes kept in memory for a Job. A short range could name 2,147,483,647 of them."""
_MAX_DIGITS = 10


def parse_ranges(text: str, limit: int) -> list[range]:
    """Parse text such as `1,3-5` into ranges of a Job's completion indexes.

    Invalid parts and indexes that are not below `limit` are skipped.
    """
    found = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        start = _parse_index(first)
        stop = _parse_index(last or first) + 1
        if 0 <= start < min(stop, limit):
            found.append(range(start, min(stop, limit)))
    return found


def parse_indexes(text: str, limit: int) -> set[int]:
    """Parse text such as `1,3-5` into a set of a Job's completion indexes.

    Invalid parts and indexes that are not below `limit` are skipped.
    """
    return set(islice(chain.from_iterable(parse_ranges(text, limit)), MAX_INDEXES))


def count_within(indexes: Iterable[int], ranges: Iterable[range]) -> int:
    """Return how many of the `indexes` are within `ranges`. The ranges must not overlap."""
    ordered = sorted(indexes)
    return sum(bisect_left(ordered, each.stop) - bisect_left(ordered, each.start) for each in ranges)


def format_indexes(indexes: Iterable[int]) -> str:
    """Format a Job's completion indexes as text such as `1,3-5`.

    Three or more consecutive indexes are written as a range.
    """
    parts: list[list[int]] = []
    for index in sorted(indexes):
        if parts and parts[-1][1] == index - 1:
            parts[-1][1] = index
        else:
            parts.append([index, index])
    return ",".join(str(a) if a == b else f"{a},{b}" if b == a + 1 else f"{a}-{b}" for a, b in parts)


def index_of(pod: core_v1.Pod) -> int:
    """Return a pod's completion index, or -1 if it has none."""
    return _parse_index(pod.metadata.annotations.get(COMPLETION_INDEX, ""))


def _parse_index(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) <= _MAX_DIGITS else -1


def free_indexes(count: int, taken: AbstractSet[int], completions: int) -> Collection[int]:
    """Return the lowest completion indexes that are not in use.

    Args:
        count: The maximum number of indexes to return.
        taken: The indexes that are in use.
        completions: The Job's `spec.completions`. Only indexes below it are returned.
    """
    free: list[int] = []
    for index in range(completions):
        if len(free) == count:
            break
        if index not in taken:
            free.append(index)
    return free

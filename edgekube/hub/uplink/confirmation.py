"""Defines how report writers confirm the reports of nodes and limit the number of pending reports."""

from collections import Counter
from collections.abc import Iterable
from typing import Protocol


class MarkWritten(Protocol):
    """A callback that confirms a node's reports, given the node name and their sequence numbers."""

    def __call__(self, node: str, seqs: Iterable[int]) -> None: ...  # noqa: D102 - the class docstring describes the call


class PendingLimit:
    """Limits the pending items of each node, so that one busy node cannot crowd out the others."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._by_node: Counter[str] = Counter()

    def take(self, node: str) -> bool:
        """Reserve a slot for the node, or return False if it has reached its limit.

        After False, the caller drops the message and the node repeats it later.
        """
        if self._by_node[node] >= self._limit:
            return False
        self._by_node[node] += 1
        return True

    def free(self, node: str) -> None:
        """Release one of the node's slots."""
        self._by_node[node] -= 1
        if not self._by_node[node]:
            del self._by_node[node]

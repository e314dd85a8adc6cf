"""How a part of the hub says that a node's messages are written, and how many of them may wait."""

from collections import Counter
from collections.abc import Iterable
from typing import Protocol


class MarkWritten(Protocol):
    """Called with the node and the numbers of its messages."""

    def __call__(self, node: str, seqs: Iterable[int]) -> None: ...  # noqa: D102 - see the class


class PendingLimit:
    """Bounds what waits to be written for each node, so that one that says much silences no other."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._by_node: Counter[str] = Counter()

    def take(self, node: str) -> bool:
        """Take one of the node's places; False when it has them all, and has to repeat its message later."""
        if self._by_node[node] >= self._limit:
            return False
        self._by_node[node] += 1
        return True

    def free(self, node: str) -> None:
        """Give a place back."""
        self._by_node[node] -= 1
        if not self._by_node[node]:
            del self._by_node[node]

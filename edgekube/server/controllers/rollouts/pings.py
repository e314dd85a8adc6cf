"""Checks that nodes are still there, before a rollout relies on their last reports.

An idle node sends almost nothing, so a broken connection goes unnoticed for up to two minutes. Its pods look
ready during that time.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

REPEAT_SECONDS = 10.0
CHECK_SECONDS = 1.0


class _Ping(NamedTuple):
    message_count: int
    """The number of messages that the node had sent before the ping."""
    sent_at: float


class NodePings:
    """Tracks which nodes have sent a message since a rollout began to wait for one."""

    def __init__(self, *, ping: Callable[[str], None], message_count: Callable[[str], int]) -> None:
        self._ping = ping
        self._message_count = message_count
        self._sent: dict[str, _Ping] = {}

    def responded(self) -> frozenset[str]:
        """Return the nodes that have responded."""
        return frozenset(
            node for node, ping in self._sent.items() if self._message_count(node) > ping.message_count
        )

    def require(self, nodes: Collection[str], now: float) -> float | None:
        """Ping those of `nodes` that have not responded, and discard the responses of all other nodes.

        Returns:
            The seconds after which the responses must be checked, or None if `nodes` is empty.
        """
        self._sent = {node: ping for node, ping in self._sent.items() if node in nodes}
        for node in sorted(set(nodes) - self.responded()):
            if node not in self._sent or now - self._sent[node].sent_at >= REPEAT_SECONDS:
                self._sent[node] = _Ping(self._message_count(node), now)
                self._ping(node)
        return CHECK_SECONDS if nodes else None

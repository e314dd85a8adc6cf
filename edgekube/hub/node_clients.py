"""API clients that act as a node, so that node authorizer and NodeRestriction decide what its reports may write."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from edgekube.api.errors import BadRequest, Forbidden, Invalid, RequestEntityTooLarge
from edgekube.client.typed import Client

log = logging.getLogger(__name__)

NodeClients = Callable[[str], Client]
"""Returns a client that acts as `system:node:<name>`."""
REFUSALS = (
    BadRequest,
    Forbidden,
    Invalid,
    RequestEntityTooLarge,
    LookupError,
    TypeError,
    ValueError,
    AttributeError,
    RecursionError,
)
"""Errors that the same write would get again, since the API refuses it or it is not of its shape: it is not repeated."""


@dataclass(slots=True)
class RefusalLog:
    """Logs requests refused to nodes: the first, second, fourth, eighth … of each, so that none fills the disk."""

    _counts: dict[str, int] = field(default_factory=dict)

    def add(self, node: str, error: Exception) -> None:
        """Note a refusal."""
        count = self._counts[node] = self._counts.get(node, 0) + 1
        if count & (count - 1) == 0:
            log.warning(
                "node %s was refused (%d so far): %s: %.2000r", node, count, type(error).__name__, str(error)
            )

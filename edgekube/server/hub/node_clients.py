"""Defines the API clients with which the server writes a node's reports on its behalf.

Each client acts as its node, so the Node authorizer and the NodeRestriction admission plugin limit what the
node's reports can write.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from edgekube.api.errors import (
    BadRequest,
    Forbidden,
    Invalid,
    RequestEntityTooLarge,
    is_namespace_terminating,
)
from edgekube.client.typed import Client
from edgekube.lib.problems import EXPECTED

log = logging.getLogger(__name__)

NodeClients = Callable[[str], Client]
"""A function that takes a node name and returns a client that acts as `system:node:<name>`."""
PERMANENT_ERRORS = (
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
"""Errors that mean that the API server rejected a write or that the report is malformed.

Such a write is not retried, because it would fail again.
"""


@dataclass(slots=True)
class RejectionLog:
    """Logs the rejected requests of nodes without letting one node fill the disk.

    For each node, only the 1st, 2nd, 4th, 8th and so on rejection is logged.
    """

    _counts: dict[str, int] = field(default_factory=dict)

    def add(self, node: str, error: Exception) -> None:
        """Count a node's rejected API request, and log it if the node's count is a power of two."""
        if is_namespace_terminating(error):
            return  # A node normally reports the last events of its pods while their namespace is deleted.
        count = self._counts[node] = self._counts.get(node, 0) + 1
        if count & (count - 1) == 0:
            log.warning(
                "rejected a request from node %s (%d so far): %s: %.2000r",
                node,
                count,
                type(error).__name__,
                str(error),
                extra=EXPECTED,
            )

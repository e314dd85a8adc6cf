"""Limit the connections that the web dashboard opens to the API server for its users.

Both ends of such a connection are in the server's process, and one request from a browser can open several.
The API server can close its own end, but that does not free the buffers of a stalled browser.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.user import MASTERS, User

GIB = 1 << 30
TOTAL_PER_GIB = 128
"""The connections of all users, for each GiB of memory. An open page needs about 15."""
OWNER_PER_GIB = 64
"""The connections of one user, or of all ServiceAccounts of one namespace, for each GiB of memory."""


class UpstreamLimit:
    """Counts the dashboard's connections to the API server. Members of `system:masters` are not counted."""

    def __init__(self, memory_bytes: int) -> None:
        self._total_limit = max(memory_bytes, GIB) * TOTAL_PER_GIB // GIB
        self._owner_limit = max(memory_bytes, GIB) * OWNER_PER_GIB // GIB
        self._by_owner: Counter[str] = Counter()

    @contextmanager
    def reserve(self, user: User, connections: int) -> Iterator[None]:
        """Count connections for a user until the `with` block exits.

        Raises:
            TooManyRequests: The connections would exceed a limit.
        """
        owner = owner_of(user)
        count = 0 if MASTERS in user.groups else connections
        if (
            self._by_owner[owner] + count > self._owner_limit
            or self._by_owner.total() + count > self._total_limit
        ):
            raise TooManyRequests(
                "the dashboard has too many open requests for the memory of this server. Close some pages"
            )
        self._by_owner += Counter({owner: count})
        try:
            yield
        finally:
            self._by_owner -= Counter({owner: count})

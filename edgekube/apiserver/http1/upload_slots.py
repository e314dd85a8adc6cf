"""The limit on large request bodies that each user may be sending."""

from collections import Counter

from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.handler import failure
from edgekube.apiserver.request import Response

UPLOADS_PER_USER = 16
"""Large bodies that one user may be sending at once; each may take 3 MiB."""


class UploadSlots:
    """Counts the large bodies that each user is sending, so that nobody fills the memory."""

    def __init__(self) -> None:
        self._by_user: Counter[str] = Counter()

    def begin(self, user: str) -> Response | None:
        """Take a slot; return the response to a user who has them all."""
        if self._by_user[user] >= UPLOADS_PER_USER:
            message = f"{user} is sending {UPLOADS_PER_USER} large requests already"
            return failure(TooManyRequests(message, retry_after=1))
        self._by_user[user] += 1
        return None

    def end(self, user: str) -> None:
        """Free a slot."""
        self._by_user[user] -= 1
        if not self._by_user[user]:
            del self._by_user[user]

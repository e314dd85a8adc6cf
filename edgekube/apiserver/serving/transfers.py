"""Limits and relays the long transfers of subresources that a helper program serves."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import StreamReader, web

from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.base.user import User
from edgekube.lib.tasks import time_limit

CHUNK_BYTES = 1 << 16
CHUNK_TIMEOUT_SECONDS = 300.0
"""The time in which a client must read or send one chunk."""


class TransferSlots:
    """Limits the concurrent requests of each user, because API Priority and Fairness does not.

    `subject` names what is transferred, such as "images".
    """

    def __init__(self, subject: str, *, per_user: int) -> None:
        self._subject = subject
        self._per_user = per_user
        self._requests: Counter[str] = Counter()

    @property
    def used(self) -> int:
        """The number of open requests of all users."""
        return self._requests.total()

    @contextmanager
    def hold(self, user: User) -> Iterator[None]:
        """Count a request. Raise TooManyRequests if the user has reached the limit."""
        if self._requests[user.name] >= self._per_user:
            raise TooManyRequests(
                f"{user.name} already has {self._per_user} open requests for {self._subject}"
            )
        self._requests[user.name] += 1
        try:
            yield
        finally:
            self._requests -= Counter([user.name])


async def send_stream(raw: web.BaseRequest, response: web.StreamResponse, *, body: StreamReader) -> None:
    """Send a response whose body is read in small chunks from another connection."""
    response.headers["Server"] = "edgekube"
    await response.prepare(raw)
    async for chunk in body.iter_chunked(CHUNK_BYTES):
        async with time_limit(CHUNK_TIMEOUT_SECONDS):
            await response.write(chunk)

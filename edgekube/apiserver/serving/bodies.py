"""Reads request bodies, with limits on their size, their duration and the number of large uploads."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from aiohttp import web

from edgekube.api.errors import BadRequest, RequestEntityTooLarge, Timeout, TooManyRequests
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.user import ANONYMOUS, MASTERS, User
from edgekube.apiserver.endpoints.request_filters import REQUEST_TIMEOUT_SECONDS
from edgekube.apiserver.serving.connection_budget import GIB
from edgekube.lib.net.metered_server import is_bulky, renew_allowance
from edgekube.lib.tasks import time_limit

MAX_BODY_BYTES = 3 * 1024 * 1024
"""The same limit as kube-apiserver's MaxRequestBodyBytes."""
SMALL_BODY_BYTES = 64 * 1024
"""A larger body requires credentials and an upload slot."""
UPLOADS_PER_USER = 16
"""The number of large or chunked bodies and long URLs that one user may have in memory at the same time."""
UPLOADS_PER_GIB = 48
"""The upload slots of all users, for each GiB of memory.

A namespace gets another slot only while it holds fewer than are free. One namespace can therefore use half of
the slots, and a few namespaces together cannot use all of them.
"""


class BodyReader:
    """Reads request bodies into memory, and limits the large uploads of each user, namespace and server."""

    def __init__(self, memory_bytes: int) -> None:
        self._total_limit = max(memory_bytes, GIB) * UPLOADS_PER_GIB // GIB
        self._uploads: Counter[str] = Counter()
        self._by_owner: Counter[str] = Counter()

    async def read(self, raw: web.BaseRequest, user: User, *, slots: ExitStack) -> bytes:
        """Return the whole body of a request.

        Args:
            slots: Receives the upload slot of a large body. Close it when the request ends, because a watch
                or an unread response keeps the body in memory until then.

        Raises:
            RequestEntityTooLarge: The body exceeds the limit for this user.
            TooManyRequests: The body or the URL is large, and no upload slot is free.
            Timeout: The body did not arrive within the request timeout.
            BadRequest: The chunked encoding is malformed.
        """
        if user.name != ANONYMOUS.name and (is_bulky(raw) or (raw.content_length or 0) > SMALL_BODY_BYTES):
            slots.enter_context(self._upload_slot(user))
        if not raw.body_exists:
            return b""
        if user.name == ANONYMOUS.name and (raw.content_length or 0) > SMALL_BODY_BYTES:
            raise RequestEntityTooLarge(
                f"Request entity too large: limit is {SMALL_BODY_BYTES} without credentials"
            )
        if raw.headers.get("Expect", "").lower() == "100-continue" and raw.transport is not None:
            # curl waits for this response before it sends a large body (RFC 9110, section 10.1.1).
            raw.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            async with time_limit(REQUEST_TIMEOUT_SECONDS):
                return await self._read_chunks(raw, user)
        except TimeoutError as error:
            raise Timeout("Timeout: the request body did not arrive in time") from error
        except web.RequestPayloadError as error:
            raise BadRequest(
                "the request body does not match its Content-Encoding or Transfer-Encoding header"
            ) from error

    async def _read_chunks(self, raw: web.BaseRequest, user: User) -> bytes:
        is_anonymous = user.name == ANONYMOUS.name
        limit = SMALL_BODY_BYTES if is_anonymous else MAX_BODY_BYTES
        body = bytearray()
        async for chunk in raw.content.iter_any():
            body += chunk
            if len(body) > limit:
                raise RequestEntityTooLarge(f"Request entity too large: limit is {limit}")
            if not is_anonymous:
                renew_allowance(raw)
        return bytes(body)

    @contextmanager
    def _upload_slot(self, user: User) -> Iterator[None]:
        owner = owner_of(user)
        limits = [(f"user {user.name}", self._uploads[user.name], UPLOADS_PER_USER)]
        if MASTERS not in user.groups:
            used = self._by_owner.total()
            limits += [
                ("the server", used, self._total_limit),
                (f"the namespace of {user.name}", self._by_owner[owner], self._total_limit - used),
            ]
        for holder, count, limit in limits:
            if count >= limit:
                message = (
                    f"{holder} already has {count} large requests open, which is the limit. "
                    "Retry when one of them has finished"
                )
                raise TooManyRequests(message, retry_after=1)
        self._uploads[user.name] += 1
        self._by_owner[owner] += 1
        try:
            yield
        finally:
            self._uploads -= Counter([user.name])
            self._by_owner -= Counter([owner])

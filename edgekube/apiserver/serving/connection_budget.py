"""Limits the connections of authenticated users in proportion to the server's memory.

The API is served over HTTP/1.1, so each watch, log stream, shell and forwarded port has its own connection.
A connection can hold about 0.55 MiB in its TLS and HTTP buffers, even if its user has no permissions.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from aiohttp.web import RequestHandler

from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.user import ANONYMOUS, MASTERS, User
from edgekube.lib.aio import abort
from edgekube.lib.net.metered_server import is_unlimited_stream

log = logging.getLogger(__name__)

GIB = 1 << 30
TOTAL_PER_GIB = 768
"""The connections of all users, for each GiB of memory. Together, they can fill about 40% of the memory."""
NAMESPACE_PER_GIB = 640
"""The connections of all ServiceAccounts of one namespace, for each GiB of memory."""
USER_PER_GIB = 512
"""The connections of one user, for each GiB of memory. All pods of a DaemonSet count as one user."""
PRESSURE_SHARE = 0.5
"""The share of the machine's memory above which a growing server closes connections."""
PRESSURE_STEP_SHARE = 0.02
"""The server closes more connections each time that it has grown by this share of the memory."""
STREAM_CEILING_SHARE = 0.7
"""The share of the memory above which shells and forwarded ports are closed even without further growth.

Otherwise, a user could reconnect again and again, and make the server grow by one step each time.
"""
PRESSURE_CHECK_SECONDS = 0.5
PROTECTED_CONNECTIONS = 8
"""A namespace or user with at most this many connections loses only streams to memory pressure."""
OUTPUT_BYTES_PER_GIB = 128 << 20
"""The size of all large responses and watch events that clients have not read yet, for each GiB of memory."""
STREAM_BYTES_PER_GIB = 96 << 20
"""The buffers of all logs, shells and forwarded ports, for each GiB of memory."""
PROTECTED_STREAM_BYTES = 2 << 20
"""A shell or forwarded port that holds at most this much is protected up to `STREAM_CEILING_SHARE`."""


@dataclass(frozen=True, slots=True)
class _Connection:
    owner: str
    """Identifies the namespace of a ServiceAccount. For other users, it is the user's name."""
    user_name: str


class ConnectionBudget:
    """Counts the connections of each user, of each namespace and of all users together.

    A user that has reached its own limit is refused. At the other two limits, the largest consumer loses its
    oldest connection instead, so a client with few connections, such as a node, can always connect.
    Members of `system:masters` are not counted.

    These limits rest on an estimate of what a connection holds. In case that it holds more, the budget also
    measures the server's memory, and closes connections when that runs short.

    Args:
        memory_bytes: The memory of the machine.
        resident_bytes: Returns the memory that the server uses now.
    """

    def __init__(self, memory_bytes: int, resident_bytes: Callable[[], int]) -> None:
        self._memory_bytes = memory_bytes
        self._resident_bytes = resident_bytes
        self._pressure_bytes = memory_bytes * PRESSURE_SHARE
        """The memory use above which the next connections are closed."""
        self._total_limit = memory_bytes * TOTAL_PER_GIB // GIB
        self._namespace_limit = memory_bytes * NAMESPACE_PER_GIB // GIB
        self._user_limit = memory_bytes * USER_PER_GIB // GIB
        self._connections: dict[RequestHandler, _Connection] = {}
        """The counted connections, oldest first. Closed ones are removed only when a limit is reached.

        A closed connection's handler releases its transport, so it does not keep the TLS buffers in memory.
        """
        self._by_owner: Counter[str] = Counter()
        self._by_user: Counter[str] = Counter()
        self._output_limit = memory_bytes * OUTPUT_BYTES_PER_GIB // GIB
        self._output: dict[RequestHandler, int] = {}
        """The bytes of large unread output for each counted connection that has any, oldest first."""
        self._stream_limit = max(memory_bytes, GIB // 2) * STREAM_BYTES_PER_GIB // GIB
        self._streams: dict[RequestHandler, int] = {}
        """The bytes in the stream buffers of each counted connection that has any."""

    def admit(self, handler: RequestHandler, user: User) -> None:
        """Count a connection unless it is already counted, and close another one if that is necessary.

        Args:
            handler: aiohttp's protocol object for the connection of a request.
            user: The user that the request's credentials belong to, before any impersonation. For the web
                dashboard, it is the signed-in user.

        Raises:
            TooManyRequests: The user has reached its limit. The caller must close the connection.
        """
        if user.name == ANONYMOUS.name or MASTERS in user.groups:
            return
        self.relieve_pressure()
        if handler.transport is None or handler in self._connections:
            return
        owner = owner_of(user)
        self._make_room(owner, user.name)
        self._connections[handler] = _Connection(owner, user.name)
        self._by_owner[owner] += 1
        self._by_user[user.name] += 1

    def hold_output(self, handler: RequestHandler, size: int) -> None:
        """Record that `size` bytes are waiting for a connection's client. Pass 0 after they have been sent.

        While all connections together hold too much, the largest consumer loses its oldest one. A single
        response may exceed the limit, so that a long list can be read at all.
        """
        self._output.pop(handler, None)
        if not size or handler not in self._connections:
            return
        self._output[handler] = size
        self.relieve_pressure()
        while len(self._output) > 1 and sum(self._output.values()) > self._output_limit:
            self._close(self._of_largest_consumer(self._output)[0])

    def hold_stream(self, handler: RequestHandler, size: int) -> None:
        """Record that the log, shell or forwarded ports of a connection hold `size` bytes.

        While all streams together hold too much, the largest consumer loses its largest one.
        """
        before = self._streams.pop(handler, 0)
        if size and handler in self._connections and handler.transport is not None:
            self._streams[handler] = size
        if size <= before:
            return
        while sum(self._streams.values()) > self._stream_limit:
            self._close(max(self._of_largest_consumer(self._streams), key=self._streams.__getitem__))
        self.relieve_pressure()

    def _of_largest_consumer(self, held: dict[RequestHandler, int]) -> list[RequestHandler]:
        by_owner: Counter[str] = Counter()
        for each, size in held.items():
            by_owner[self._connections[each].owner] += size
        owner = by_owner.most_common(1)[0][0]
        return [each for each in held if self._connections[each].owner == owner]

    async def run(self) -> None:
        """Check the memory periodically until canceled, because open connections grow without requests."""
        while True:
            await asyncio.sleep(PRESSURE_CHECK_SECONDS)
            self.relieve_pressure()

    def relieve_pressure(self) -> None:
        """Close the older half of each large consumer's connections if the memory is short and still grows.

        The consumer with the most connections need not be the one that holds the memory. A user can open idle
        connections as a ServiceAccount, and fill the memory through fewer connections under its own name.

        Shells and forwarded ports with large buffers are closed as well.

        Freed memory is usually reused instead of returned to the kernel, so only further growth counts.
        """
        if not self._connections:
            return
        with suppress(OSError):
            size = self._resident_bytes()
            threshold = self._pressure_bytes
            if size > self._memory_bytes * STREAM_CEILING_SHARE:
                self._close_streams([each for each in self._connections if is_unlimited_stream(each)])
            elif size > threshold:
                self._close_streams(
                    [each for each, held in self._streams.items() if held > PROTECTED_STREAM_BYTES]
                )
            next_step = size + self._memory_bytes * PRESSURE_STEP_SHARE
            if size <= threshold:
                self._pressure_bytes = max(min(threshold, next_step), self._memory_bytes * PRESSURE_SHARE)
                return
            self._pressure_bytes = next_step
            self._forget_closed()
            for owner, count in self._by_owner.most_common():
                if count > PROTECTED_CONNECTIONS:
                    log.warning("the server is short of memory, so it closes connections of %s", owner)
                    owned = [handler for handler, each in self._connections.items() if each.owner == owner]
                    for handler in owned[: count // 2]:
                        self._close(handler)

    def _close_streams(self, handlers: list[RequestHandler]) -> None:
        for handler in handlers:
            if handler.transport is not None:
                name = self._connections[handler].user_name
                log.warning("the server is short of memory, so it closes a stream of %s", name)
            self._close(handler)

    def _forget_closed(self) -> None:
        for handler in [each for each in self._connections if each.transport is None]:
            self._forget(handler)

    def _make_room(self, owner: str, user_name: str) -> None:
        if (
            self._by_user[user_name] < self._user_limit
            and self._by_owner[owner] < self._namespace_limit
            and len(self._connections) < self._total_limit
        ):
            return
        self._forget_closed()
        if self._by_user[user_name] >= self._user_limit:
            raise TooManyRequests(
                f"user {user_name} already has {self._user_limit} connections, which is the limit for the "
                "memory of this server. Close some watches or streams, or give the server more memory",
                retry_after=5,
            )
        if self._by_owner[owner] >= self._namespace_limit:
            self._close_one(owner)
        elif len(self._connections) >= self._total_limit:
            self._close_one(self._by_owner.most_common(1)[0][0])

    def _close_one(self, owner: str) -> None:
        """Close the oldest connection of the user that has the most connections among those of `owner`."""
        handler = max(
            (handler for handler, each in self._connections.items() if each.owner == owner),
            key=lambda handler: self._by_user[self._connections[handler].user_name],
        )
        self._close(handler)

    def _close(self, handler: RequestHandler) -> None:
        # Shutting down the socket is not enough, because a transport that is paused would not notice it.
        if handler.transport is not None:
            abort(handler.transport)
        self._forget(handler)

    def _forget(self, handler: RequestHandler) -> None:
        connection = self._connections.pop(handler)
        self._output.pop(handler, None)
        self._streams.pop(handler, None)
        for counts, name in ((self._by_owner, connection.owner), (self._by_user, connection.user_name)):
            counts[name] -= 1
            if not counts[name]:
                del counts[name]

"""Requests of the node to the hub; each has a number that its reply repeats."""

import asyncio
from collections.abc import Callable, Collection
from typing import TypeVar

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.transport.base import Disconnected
from edgekube.transport.tunnel_messages import TUNNEL_REQUEST, TunnelGrant, TunnelRequest
from edgekube.transport.wire import (
    CERTIFICATE_REQUEST,
    POD_CERTIFICATE_REQUEST,
    POD_LEASE_REQUEST,
    TIME_REQUEST,
    PodCertificate,
    PodCertificateOrder,
    Reply,
    Request,
    ServerTime,
)

T = TypeVar("T")
TIMEOUT = 10.0
"""Seconds to wait for the hub's answer."""


class Requests:
    """Pending requests; `send` publishes a request and raises Disconnected."""

    def __init__(self, send: Callable[[Request], None]) -> None:
        self._send = send
        self._waiting: dict[int, asyncio.Future[Reply]] = {}
        self._number = 0

    async def request(self, subject: str, body: bytes) -> bytes:
        """Return the answer; raises Disconnected when there is none, or when the hub refuses."""
        self._number += 1
        number = self._number
        answer: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._waiting[number] = answer
        try:
            self._send(Request(number, subject, body))
            async with asyncio.timeout(TIMEOUT):
                reply = await answer
        except TimeoutError as error:
            raise Disconnected(f"the hub did not answer within {TIMEOUT:g}s") from error
        finally:
            del self._waiting[number]
        if reply.error:
            raise Disconnected(f"no {subject}: {reply.error}")
        return reply.body

    def answer(self, reply: Reply) -> None:
        """Take the hub's answer."""
        waiting = self._waiting.get(reply.id)
        if waiting is not None and not waiting.done():
            waiting.set_result(reply)

    async def certificate(self, request: bytes) -> bytes:
        """Return a new certificate for this node, for its PEM certificate request; raises Disconnected."""
        return await self.request(CERTIFICATE_REQUEST, request)

    async def server_time(self) -> ServerTime:
        """Return what the server's clock says; raises Disconnected."""
        try:
            return decode_msgpack(await self.request(TIME_REQUEST, b""), ServerTime)
        except MalformedData as error:
            raise Disconnected(f"the server's time is malformed: {error}") from error

    async def renew_pod_leases(self) -> Collection[str]:
        """
        Return the UIDs of the pods with `when-cut-off: stop` that may keep running.

        Raises:
            Disconnected: The hub is unreachable, refuses the request, or sends a malformed reply.
        """
        try:
            return decode_msgpack(await self.request(POD_LEASE_REQUEST, b""), frozenset[str])
        except MalformedData as error:
            raise Disconnected(f"the pods' leases are malformed: {error}") from error

    async def deliver(self, subject: str, body: bytes = b"") -> bool:
        """Send a request, and return whether the hub answered it without an error."""
        try:
            await self.request(subject, body)
        except Disconnected:
            return False
        return True

    async def tunnel(self, request: TunnelRequest) -> TunnelGrant:
        """Return the hub's answer about the tunnel between sites; raises Disconnected."""
        return await self._ask(TUNNEL_REQUEST, request, shape=TunnelGrant)

    async def pod_certificate(self, order: PodCertificateOrder) -> PodCertificate:
        """Return the certificate for a pod's key; raises Disconnected, also while it is not issued."""
        return await self._ask(POD_CERTIFICATE_REQUEST, order, shape=PodCertificate)

    async def _ask(self, subject: str, question: object, *, shape: type[T]) -> T:
        try:
            return decode_msgpack(await self.request(subject, msgspec.msgpack.encode(question)), shape)
        except MalformedData as error:
            raise Disconnected(f"the server's answer is malformed: {error}") from error

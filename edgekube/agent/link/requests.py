"""Sends requests from the node to the server, and matches each reply to its request by ID."""

import asyncio
import os
from collections.abc import Callable, Collection
from typing import TypeVar

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import Disconnected
from edgekube.protocol.tunnel_messages import TUNNEL_REQUEST, TunnelGrant, TunnelRequest
from edgekube.protocol.wire import (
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
TIMEOUT_SECONDS = 10.0
"""The time that a request waits for the hub's reply."""


class Requests:
    """Sends the agent's requests to the server and waits for the replies.

    Args:
        send: Publishes a request. It raises Disconnected if there is no connection to an MQTT broker.
    """

    def __init__(self, send: Callable[[Request], None]) -> None:
        self._send = send
        self._pending: dict[int, asyncio.Future[Reply]] = {}
        # A reply has no epoch. With IDs that start at 1, a late reply to the previous agent process, such as
        # the token of another pod, would answer a new request.
        self._last_id = int.from_bytes(os.urandom(4)) >> 1

    async def request(self, subject: str, body: bytes) -> bytes:
        """Send a request to the server, and return the body of the reply.

        Raises:
            Disconnected: The server is unreachable, does not reply in time, or rejects the request.
        """
        self._last_id += 1
        number = self._last_id
        answer: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._pending[number] = answer
        try:
            self._send(Request(number, subject, body))
            async with time_limit(TIMEOUT_SECONDS):
                reply = await answer
        except TimeoutError as error:
            raise Disconnected(
                f"the {subject} request failed: the server did not answer within {TIMEOUT_SECONDS:g}s"
            ) from error
        finally:
            del self._pending[number]
        if reply.error:
            raise Disconnected(f"{subject} request failed: {reply.error}")
        return reply.body

    def answer(self, reply: Reply) -> None:
        """Pass a reply from the server to the request that waits for it. Late replies are ignored."""
        waiting = self._pending.get(reply.id)
        if waiting is not None and not waiting.done():
            waiting.set_result(reply)

    async def certificate(self, request: bytes) -> bytes:
        """Return a new certificate for this node, given a PEM certificate signing request.

        Raises:
            Disconnected: The server is unreachable or rejects the request.
        """
        return await self.request(CERTIFICATE_REQUEST, request)

    async def server_time(self) -> ServerTime:
        """Request the server's current time.

        Raises:
            Disconnected: The server is unreachable or sends a malformed reply.
        """
        try:
            return decode_msgpack(await self.request(TIME_REQUEST, b""), ServerTime)
        except MalformedData as error:
            raise Disconnected(f"the server's reply to a time request is malformed: {error}") from error

    async def renew_pod_leases(self) -> Collection[str]:
        """Ask the server to renew the leases of this node's pods with `when-offline: stop`.

        A lease is a time-limited permission for such a pod to keep running.

        Returns:
            The UIDs of the pods that may keep running.

        Raises:
            Disconnected: The server is unreachable, refuses the request, or sends a malformed reply.
        """
        try:
            return decode_msgpack(await self.request(POD_LEASE_REQUEST, b""), frozenset[str])
        except MalformedData as error:
            raise Disconnected(f"the server's reply to a pod lease renewal is malformed: {error}") from error

    async def deliver(self, subject: str, body: bytes = b"") -> bool:
        """Send a request to the server, and return whether it replied without an error."""
        try:
            await self.request(subject, body)
        except Disconnected:
            return False
        return True

    async def is_answered(self) -> bool:
        """Return whether the server replies to a request that has no effect."""
        return await self.deliver(TIME_REQUEST)

    async def tunnel(self, request: TunnelRequest) -> TunnelGrant:
        """Request access to the WireGuard tunnel, and the public keys of this node's peers.

        Raises:
            Disconnected: The server is unreachable, rejects the request, or sends a malformed reply.
        """
        return await self._typed_request(TUNNEL_REQUEST, request, reply_type=TunnelGrant)

    async def pod_certificate(self, order: PodCertificateOrder) -> PodCertificate:
        """Request the certificate for a pod's key from the server.

        Raises:
            Disconnected: The server is unreachable, or the certificate has not been issued yet.
        """
        return await self._typed_request(POD_CERTIFICATE_REQUEST, order, reply_type=PodCertificate)

    async def _typed_request(self, subject: str, body: object, *, reply_type: type[T]) -> T:
        try:
            return decode_msgpack(await self.request(subject, msgspec.msgpack.encode(body)), reply_type)
        except MalformedData as error:
            raise Disconnected(
                f"the {subject} request failed: the server's answer is malformed: {error}"
            ) from error

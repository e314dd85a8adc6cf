"""gRPC calls to etcd: one member at a time, the next when it fails, and a deadline on everything."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from grpclib.client import Channel, Stream
from grpclib.const import Cardinality, Status
from grpclib.encoding.base import CodecBase
from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError
from h2.exceptions import H2Error

from edgekube.lib.aio import abort, race
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd.messages import Fields

Endpoint = tuple[str, int]
TIMEOUT_SECONDS = 6.0
"""Longest call, with all its attempts: three of etcd's elections."""
FIRST_ATTEMPT_SECONDS = 1.5
"""After which a read is sent again: one that a dying leader got is never answered."""
RETRY_SECONDS = 0.1
NOT_PROPOSED = frozenset({"etcdserver: no leader", "raft proposal dropped"})
"""Errors after which it is certain that nothing was written."""
_REQUIRE_LEADER = (("hasleader", "true"),)
"""A member without a leader refuses such calls before it proposes anything, and ends such watches."""
_TRANSIENT = frozenset({Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED, Status.CANCELLED})
_FAILURES = (GRPCError, StreamTerminatedError, ProtocolError, H2Error, OSError)


class EtcdRefused(StoreUnavailable):
    """etcd answered with an error that trying again at once does not mend; `str()` has its words."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """PEM files of mutual TLS: the CA of the other side, and this side's certificate and key."""

    authority: Path
    certificate: Path
    key: Path

    def context(self, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH) -> ssl.SSLContext:
        """Return a client's context (a server's for CLIENT_AUTH) from the files as they are now; raises OSError."""
        context = ssl.create_default_context(purpose, cafile=self.authority)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(self.certificate, self.key)
        return context


class _EncodedMessages(CodecBase):
    __content_subtype__ = "proto"

    def encode(self, message: Any, _type: Any) -> bytes:
        return bytes(message)

    def decode(self, data: bytes, _type: Any) -> Fields:
        return Fields(data)


class _AbortingChannel(Channel):
    def close(self) -> None:
        """Close without waiting for TLS's farewell, which a frozen member never sends."""
        if self._protocol is not None and not self._protocol.connection.is_closing():
            abort(self._protocol.connection._transport)  # noqa: SLF001 - grpclib has no call for this
        super().close()


class EtcdClient:
    """Calls of etcd's services by names such as `KV/Range`; all raise StoreUnavailable within `timeout` seconds."""

    def __init__(
        self, endpoints: Sequence[Endpoint], tls: TlsFiles, *, timeout: float = TIMEOUT_SECONDS
    ) -> None:
        self.endpoints, self.tls, self.timeout = tuple(endpoints), tls, timeout
        self._turn = 0
        self._channel: Channel | None = None

    async def call(self, method: str, request: bytes = b"") -> Fields:
        """Make a call that may be repeated without harm."""
        return await self._call(method, request, is_idempotent=True)

    async def call_once(self, method: str, request: bytes = b"") -> Fields:
        """Make a call that is repeated only while it is certain that etcd did nothing."""
        return await self._call(method, request, is_idempotent=False)

    async def stream(self, method: str, request: bytes) -> AsyncGenerator[Fields]:
        """Yield the responses to one request until the stream breaks, which cancels the task: use one of its own."""
        channel = self._open()
        try:
            async with asyncio.timeout(self.timeout):
                await channel.__connect__()
            async with _request(channel, method, Cardinality.STREAM_STREAM) as stream:
                await stream.send_message(request)
                async for response in stream:
                    yield response
        except _FAILURES as error:
            raise self._failed(channel, error) from error

    def close(self) -> None:
        """End the connection and all calls on it."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    async def _call(self, method: str, request: bytes, *, is_idempotent: bool) -> Fields:
        now = asyncio.get_running_loop().time
        deadline, patience = now() + self.timeout, FIRST_ATTEMPT_SECONDS
        while True:
            channel, is_sent = self._open(), False
            try:
                async with asyncio.timeout_at(min(deadline, now() + patience)) as limit:
                    await channel.__connect__()
                    if not is_idempotent:
                        limit.reschedule(deadline)
                    is_sent = True
                    # In a task of its own: grpclib ends a broken call by cancelling its task, and never takes that back.
                    return await race(_exchange(channel, method, request))
            except _FAILURES as error:
                is_dropped = _reason(error) in NOT_PROPOSED
                if isinstance(error, GRPCError) and error.status not in _TRANSIENT and not is_dropped:
                    raise EtcdRefused(_reason(error)) from error
                failure = self._failed(channel, error)
                may_repeat = is_idempotent or not is_sent or is_dropped
                if not may_repeat or now() + 2 * RETRY_SECONDS > deadline:
                    raise failure from error
                if isinstance(error, TimeoutError):
                    patience *= 2
            await asyncio.sleep(RETRY_SECONDS)

    def _open(self) -> Channel:
        if self._channel is None:
            try:
                context = self.tls.context()
            except OSError as error:
                raise EtcdRefused(
                    f"{self.tls.certificate}, its key or {self.tls.authority}: {error}"
                ) from error
            context.set_alpn_protocols(["h2"])
            self._channel = _AbortingChannel(
                *self.endpoints[self._turn], ssl=context, codec=_EncodedMessages()
            )
        return self._channel

    def _failed(self, channel: Channel, error: Exception) -> StoreUnavailable:
        """Turn to the next member; the connection to the only one stays while it is merely slow."""
        host, port = self.endpoints[self._turn]
        if channel is not self._channel:
            channel.close()
        elif len(self.endpoints) > 1 or not isinstance(error, GRPCError | TimeoutError):
            self.close()
            self._turn = (self._turn + 1) % len(self.endpoints)
        return StoreUnavailable(f"etcd at {host} port {port}: {_reason(error)}")


def _request(channel: Channel, method: str, cardinality: Cardinality) -> Stream[bytes, Fields]:
    # Who is a member, and how each is, matters most when there is no leader.
    metadata = () if method in {"Cluster/MemberList", "Maintenance/Status"} else _REQUIRE_LEADER
    return channel.request(f"/etcdserverpb.{method}", cardinality, bytes, Fields, metadata=metadata)


async def _exchange(channel: Channel, method: str, request: bytes) -> Fields:
    async with _request(channel, method, Cardinality.UNARY_UNARY) as stream:
        await stream.send_message(request, end=True)
        response = await stream.recv_message()
    if response is None:
        raise StreamTerminatedError("no response")
    return response


def _reason(error: Exception) -> str:
    if isinstance(error, GRPCError):
        return error.message or error.status.name
    return "request timed out" if isinstance(error, TimeoutError) else str(error)

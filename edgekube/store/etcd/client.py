"""gRPC calls to etcd: one member at a time, the next when it fails, and a deadline on everything."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.aio import race
from edgekube.lib.formats.protobuf import M, Message
from edgekube.lib.net import grpc
from edgekube.store.base import StoreUnavailable

Endpoint = tuple[str, int]
TIMEOUT_SECONDS = 6.0
"""Longest call, with all its attempts: three of etcd's elections."""
FIRST_ATTEMPT_SECONDS = 1.5
"""After which a read is sent again: one that a dying leader got is never answered."""
RETRY_SECONDS = 0.1
NOT_PROPOSED = frozenset({"etcdserver: no leader", "raft proposal dropped"})
"""Errors after which it is certain that nothing was written."""
_SERVICE_PREFIX = "/etcdserverpb."
_TRANSIENT = frozenset({grpc.Status.UNAVAILABLE, grpc.Status.DEADLINE_EXCEEDED, grpc.Status.CANCELLED})
_FAILURES = (grpc.RpcError, OSError)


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


class EtcdClient:
    """Calls of etcd's services by names such as `KV/Range`; all raise StoreUnavailable within `timeout` seconds."""

    def __init__(
        self, endpoints: Sequence[Endpoint], tls: TlsFiles, *, timeout: float = TIMEOUT_SECONDS
    ) -> None:
        self.endpoints = tuple(endpoints)
        self.tls = tls
        self.timeout = timeout
        self._turn = 0
        self._channel: grpc.TrustedChannel | None = None

    async def call(self, method: str, request: Message, *, reply: type[M]) -> M:
        """Make a call that may be repeated without harm."""
        return await self._call(method, request, reply=reply, is_idempotent=True)

    async def call_once(self, method: str, request: Message, *, reply: type[M]) -> M:
        """Make a call that is repeated only while it is certain that etcd did nothing."""
        return await self._call(method, request, reply=reply, is_idempotent=False)

    async def stream(self, method: str, request: Message, *, reply: type[M]) -> AsyncGenerator[M]:
        """Yield the responses to one request until the stream breaks, which cancels the task: use one of its own."""
        channel = self._open()
        try:
            async with asyncio.timeout(self.timeout):
                await channel.__connect__()
            responses = grpc.stream_replies(
                channel,
                _SERVICE_PREFIX + method,
                request=request,
                reply=reply,
                metadata=_metadata(method),
                keep_open=True,
            )
            async with aclosing(responses):
                async for response in responses:
                    yield response
        except _FAILURES as error:
            raise self._failed(channel, error) from error

    def close(self) -> None:
        """End the connection and all calls on it."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    async def _call(self, method: str, request: Message, *, reply: type[M], is_idempotent: bool) -> M:
        now = asyncio.get_running_loop().time
        deadline = now() + self.timeout
        patience = FIRST_ATTEMPT_SECONDS
        while True:
            channel = self._open()
            is_sent = False
            try:
                async with asyncio.timeout_at(min(deadline, now() + patience)) as limit:
                    await channel.__connect__()
                    if not is_idempotent:
                        limit.reschedule(deadline)
                    is_sent = True
                    exchange = grpc.unary_call(
                        channel,
                        _SERVICE_PREFIX + method,
                        request=request,
                        reply=reply,
                        metadata=_metadata(method),
                    )
                    # `race` runs the call in its own task, which grpclib cancels if the connection breaks.
                    return await race(exchange)
            except _FAILURES as error:
                is_dropped = _reason(error) in NOT_PROPOSED
                if isinstance(error, grpc.RpcError) and error.code not in _TRANSIENT and not is_dropped:
                    raise EtcdRefused(_reason(error)) from error
                failure = self._failed(channel, error)
                may_repeat = is_idempotent or not is_sent or is_dropped
                if not may_repeat or now() + 2 * RETRY_SECONDS > deadline:
                    raise failure from error
                if isinstance(error, TimeoutError):
                    patience *= 2
            await asyncio.sleep(RETRY_SECONDS)

    def _open(self) -> grpc.TrustedChannel:
        if self._channel is None:
            try:
                context = self.tls.context()
            except OSError as error:
                raise EtcdRefused(
                    f"{self.tls.certificate}, its key or {self.tls.authority}: {error}"
                ) from error
            context.set_alpn_protocols(["h2"])
            self._channel = grpc.TrustedChannel(*self.endpoints[self._turn], ssl=context)
        return self._channel

    def _failed(self, channel: grpc.TrustedChannel, error: Exception) -> StoreUnavailable:
        """Turn to the next member; the connection to the only one stays while it is merely slow."""
        host, port = self.endpoints[self._turn]
        if channel is not self._channel:
            channel.close()
        elif len(self.endpoints) > 1 or _is_connection_broken(error):
            self.close()
            self._turn = (self._turn + 1) % len(self.endpoints)
        return StoreUnavailable(f"etcd at {host} port {port}: {_reason(error)}")


def _metadata(method: str) -> dict[str, str]:
    """Return the request headers for a method.

    With `hasleader`, a member that has no leader rejects a call before it proposes anything, and ends a watch.
    The member list and the status are exempt, because they matter most when there is no leader.
    """
    return {} if method in {"Cluster/MemberList", "Maintenance/Status"} else {"hasleader": "true"}


def _is_connection_broken(error: Exception) -> bool:
    return isinstance(error, grpc.TransportError | OSError) and not isinstance(error, TimeoutError)


def _reason(error: Exception) -> str:
    if isinstance(error, grpc.RpcError):
        return error.text or error.code.name
    return "request timed out" if isinstance(error, TimeoutError) else str(error)

"""Makes gRPC calls to etcd, with failover between members and a timeout on every call."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.lib.aio import race
from edgekube.lib.formats.protobuf import M, Message
from edgekube.lib.net import grpc
from edgekube.lib.net.tls import verifying_context
from edgekube.lib.tasks import time_limit, time_limit_at

Endpoint = tuple[str, int]
TIMEOUT_SECONDS = 6.0
"""The timeout for a call including all retries. It allows for three etcd elections."""
FIRST_ATTEMPT_SECONDS = 1.5
"""The time after which a read is first retried.

A read that was sent to a dying leader never gets a response.
"""
RETRY_SECONDS = 0.1
NOT_PROPOSED = frozenset({"etcdserver: no leader", "raft proposal dropped"})
"""The errors that guarantee that nothing was written."""
_SERVICE_PREFIX = "/etcdserverpb."
_TRANSIENT = frozenset({grpc.Status.UNAVAILABLE, grpc.Status.DEADLINE_EXCEEDED, grpc.Status.CANCELLED})
_FAILURES = (grpc.RpcError, OSError)


class EtcdRefused(StoreUnavailable):
    """etcd returned an error that an immediate retry will not fix. The message is etcd's own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """The PEM files for mutual TLS with etcd or another server.

    They hold the other side's CA, and this side's certificate and key.
    """

    authority: Path
    certificate: Path
    key: Path

    def context(self, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH) -> ssl.SSLContext:
        """Load the CA, certificate and key files into a new TLS context.

        The context is for a client by default, and for a server if `purpose` is CLIENT_AUTH. Raise OSError if
        the files cannot be read.
        """
        context = verifying_context(purpose, cafile=self.authority)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(self.certificate, self.key)
        return context


class EtcdClient:
    """Calls etcd's gRPC methods by name, such as `KV/Range`.

    A call that does not succeed within `timeout` seconds raises StoreUnavailable.
    """

    def __init__(
        self, endpoints: Sequence[Endpoint], tls: TlsFiles, *, timeout: float = TIMEOUT_SECONDS
    ) -> None:
        self.endpoints = tuple(endpoints)
        self.tls = tls
        self.timeout = timeout
        self._endpoint_index = 0
        self._channel: grpc.TrustedChannel | None = None

    async def call(self, method: str, request: Message, *, reply: type[M]) -> M:
        """Make an idempotent call, retrying after transient errors.

        Args:
            method: The service and method name, such as `KV/Range`.
            reply: The message type of the response.
        """
        return await self._call(method, request, reply=reply, is_idempotent=True)

    async def call_once(self, method: str, request: Message, *, reply: type[M]) -> M:
        """Make a non-idempotent call, retrying only if etcd has certainly not applied it.

        Args:
            method: The service and method name, such as `KV/Txn`.
            reply: The message type of the response.
        """
        return await self._call(method, request, reply=reply, is_idempotent=False)

    async def stream(self, method: str, request: Message, *, reply: type[M]) -> AsyncGenerator[M]:
        """Send one request and yield the streamed responses.

        Run this in a separate task, because the task is canceled when the stream breaks.

        Args:
            method: The service and method name, such as `Watch/Watch`.
            reply: The message type of the responses.
        """
        channel = self._open()
        try:
            async with time_limit(self.timeout):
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
            raise self._handle_failure(channel, error) from error

    def close(self) -> None:
        """Close the connection to etcd, and abort all gRPC calls on it."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    async def _call(self, method: str, request: Message, *, reply: type[M], is_idempotent: bool) -> M:
        now = asyncio.get_running_loop().time
        deadline = now() + self.timeout
        attempt_timeout = FIRST_ATTEMPT_SECONDS
        while True:
            channel = self._open()
            is_sent = False
            try:
                async with time_limit_at(min(deadline, now() + attempt_timeout)) as limit:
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
                failure = self._handle_failure(channel, error)
                may_repeat = is_idempotent or not is_sent or is_dropped
                if not may_repeat or now() + 2 * RETRY_SECONDS > deadline:
                    raise failure from error
                if isinstance(error, TimeoutError):
                    attempt_timeout *= 2
            await asyncio.sleep(RETRY_SECONDS)

    def _open(self) -> grpc.TrustedChannel:
        if self._channel is None:
            try:
                context = self.tls.context()
            except OSError as error:
                raise EtcdRefused(
                    f"cannot load the etcd client certificate {self.tls.certificate}, its key or "
                    f"the CA certificate {self.tls.authority}: {error}"
                ) from error
            context.set_alpn_protocols(["h2"])
            self._channel = grpc.TrustedChannel(*self.endpoints[self._endpoint_index], ssl=context)
        return self._channel

    def _handle_failure(self, channel: grpc.TrustedChannel, error: Exception) -> StoreUnavailable:
        """Switch to the next etcd member after a failed call, and return the error to raise.

        If etcd has only one member and that member is merely slow, the connection is kept.
        """
        host, port = self.endpoints[self._endpoint_index]
        if channel is not self._channel:
            channel.close()
        elif len(self.endpoints) > 1 or _is_connection_broken(error):
            self.close()
            self._endpoint_index = (self._endpoint_index + 1) % len(self.endpoints)
        return StoreUnavailable(f"a request failed on etcd at {host} port {port}: {_reason(error)}")


def _metadata(method: str) -> dict[str, str]:
    """Return the gRPC request headers for an etcd method.

    Most calls carry the `hasleader` header. An etcd member without a Raft leader then rejects the call
    without applying it, and ends open watches. Requests for the member list and the status omit the header,
    because they are needed most when there is no leader.
    """
    return {} if method in {"Cluster/MemberList", "Maintenance/Status"} else {"hasleader": "true"}


def _is_connection_broken(error: Exception) -> bool:
    return isinstance(error, grpc.TransportError | OSError) and not isinstance(error, TimeoutError)


def _reason(error: Exception) -> str:
    if isinstance(error, grpc.RpcError):
        return error.text or error.code.name
    return "request timed out" if isinstance(error, TimeoutError) else str(error)

"""Requests ServiceAccount tokens from the server, and caches them for most of their lifetime."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.protocol.base import Disconnected
from edgekube.protocol.wire import TOKEN_REQUEST, Token, TokenRequest

REFRESH_FRACTION = 0.8
"""The fraction of a token's lifetime after which a new token is requested, as in the kubelet."""


@dataclass(frozen=True, slots=True)
class _CachedToken:
    token: Token
    until: float
    """The time at which the token must be replaced, in seconds on the monotonic clock."""


class Tokens:
    """A cache of the ServiceAccount tokens of this node's pods.

    Args:
        send_request: Sends a request type and a body to the server and returns the reply, or raises
            Disconnected.
        clock: Returns the Unix time in seconds.
    """

    def __init__(
        self, send_request: Callable[[str, bytes], Awaitable[bytes]], clock: Callable[[], float]
    ) -> None:
        self._send_request = send_request
        self._clock = clock
        self._cache: dict[TokenRequest, _CachedToken] = {}

    async def get(self, key: Key, audience: str, seconds: int, pod: core_v1.Pod) -> tuple[str, str]:
        """Return a ServiceAccount token and its expiry in RFC 3339 format, from the cache if possible.

        Args:
            key: The namespace and name of the ServiceAccount.
            audience: The audience of the token, or "" for the default audience.
            seconds: The requested lifetime of the token.
            pod: The pod to which the token is bound.

        Raises:
            Disconnected: No fresh token is cached, and the request to the server failed.
        """
        meta = pod.metadata
        request = TokenRequest(key.namespace, key.name, audience, seconds, meta.name, meta.uid)
        now = asyncio.get_running_loop().time()
        cached = self._cache.get(request)
        if cached is None or cached.until <= now:
            token = await self._fetch(request)
            remaining = parse_time(token.expiration_timestamp) - self._clock()
            # A board without a real-time clock may have the wrong date. If the remaining time is implausible,
            # use the requested lifetime.
            cached = _CachedToken(
                token, now + REFRESH_FRACTION * (remaining if 0 < remaining <= 2 * seconds else seconds)
            )
            self._cache = {w: h for w, h in self._cache.items() if h.until > now} | {request: cached}
        return cached.token.token, cached.token.expiration_timestamp

    def forget(self, uid: str) -> None:
        """Drop the cached ServiceAccount tokens of a deleted pod."""
        self._cache = {request: cached for request, cached in self._cache.items() if request.uid != uid}

    def clear(self) -> None:
        """Drop all cached ServiceAccount tokens."""
        self._cache = {}

    async def _fetch(self, request: TokenRequest) -> Token:
        try:
            return decode_msgpack(
                await self._send_request(TOKEN_REQUEST, msgspec.msgpack.encode(request)), Token
            )
        except Disconnected as error:
            raise Disconnected(
                f"cannot get a token for ServiceAccount {request.namespace}/{request.name}: {error}"
            ) from error
        except MalformedData as error:
            raise Disconnected(
                f"the server's reply to a ServiceAccount token request is malformed: {error}"
            ) from error

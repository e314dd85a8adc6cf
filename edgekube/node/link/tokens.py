"""ServiceAccount tokens: asked of the hub, kept until most of their life is over."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.transport.base import Disconnected
from edgekube.transport.wire import TOKEN_REQUEST, Token, TokenRequest

LIFE = 0.8
"""Part of a token's life after which a new one is asked for (as the kubelet does)."""


@dataclass(frozen=True, slots=True)
class _Held:
    token: Token
    until: float
    """Monotonic seconds."""


class Tokens:
    """The tokens of this node's pods; `ask` asks the hub and raises Disconnected."""

    def __init__(self, ask: Callable[[str, bytes], Awaitable[bytes]], clock: Callable[[], float]) -> None:
        self._asking = ask
        self._clock = clock
        self._held: dict[TokenRequest, _Held] = {}

    async def get(self, key: Key, audience: str, seconds: int, pod: core_v1.Pod) -> tuple[str, str]:
        """Return token and expiry; raises Disconnected."""
        meta = pod.metadata
        request = TokenRequest(key.namespace, key.name, audience, seconds, meta.name, meta.uid)
        now = asyncio.get_running_loop().time()
        held = self._held.get(request)
        if held is None or held.until <= now:
            token = await self._ask(request)
            left = parse_time(token.expiration_timestamp) - self._clock()
            # A board without a clock of its own may think the token is long over.
            held = _Held(token, now + LIFE * (left if 0 < left <= 2 * seconds else seconds))
            self._held = {w: h for w, h in self._held.items() if h.until > now} | {request: held}
        return held.token.token, held.token.expiration_timestamp

    def forget(self, uid: str) -> None:
        """Drop the tokens of a pod that is gone."""
        self._held = {request: held for request, held in self._held.items() if request.uid != uid}

    async def _ask(self, request: TokenRequest) -> Token:
        try:
            return decode_msgpack(await self._asking(TOKEN_REQUEST, msgspec.msgpack.encode(request)), Token)
        except Disconnected as error:
            raise Disconnected(f"no token for {request.namespace}/{request.name}: {error}") from error
        except MalformedData as error:
            raise Disconnected(f"the hub's answer makes no sense: {error}") from error

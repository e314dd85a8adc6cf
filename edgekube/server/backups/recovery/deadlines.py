"""Limits the time of each API request of a restore, so that the number of its objects does not matter."""

from collections.abc import AsyncIterator

from edgekube.api.errors import Timeout
from edgekube.apiserver.endpoints.request_filters import REQUEST_TIMEOUT_SECONDS
from edgekube.client.base import ApiRequest, ApiTransport, RawWatchEvent
from edgekube.lib.tasks import time_limit


class TimeLimitedTransport:
    """Gives requests inside the server the timeout of external ones. They have none by default."""

    def __init__(self, transport: ApiTransport) -> None:
        self._transport = transport

    async def do(self, call: ApiRequest) -> bytes:
        """Return the body of the response. Raise Timeout if the request hangs."""
        try:
            async with time_limit(REQUEST_TIMEOUT_SECONDS):
                return await self._transport.do(call)
        except TimeoutError as error:
            raise Timeout(f"the request to {call.verb} {call.resource.plural} has timed out") from error

    def watch(self, call: ApiRequest) -> AsyncIterator[RawWatchEvent]:
        """Start a watch, which has no time limit."""
        return self._transport.watch(call)

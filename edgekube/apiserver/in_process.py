"""Lets components in the server process call the API through the request handler, without HTTP."""

from collections.abc import AsyncIterator

from edgekube.api.errors import from_tree
from edgekube.api.resource import Durability
from edgekube.apiserver.base.codec import from_json
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_stream import close
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.client.base import METHODS, ApiRequest, RawWatchEvent
from edgekube.lib.time_budget import TimeBudget


class InProcessTransport:
    """Sends API calls directly to the request handler as `user`, without HTTP.

    All instances in a server share `budget`, a limit on how long their calls may run in each event loop
    iteration. A burst of calls from controllers therefore cannot delay the requests of external clients for
    long.

    Writes are recorded in the audit log. The exceptions are resources that are kept in memory, such as Leases
    and Events, because the audit events of their periodic writes would wear out the disk of an idle cluster.
    """

    def __init__(self, handler: ApiHandler, user: User, *, budget: TimeBudget) -> None:
        self._handler = handler
        self._budget = budget
        self._user = user

    async def do(self, call: ApiRequest) -> bytes:
        """Perform an API call and return the response body. Raise StatusError if it fails."""
        await self._budget.checkpoint()
        request = self._request(call)
        if request.method == "GET" or call.resource.durability is Durability.VOLATILE:
            return (await self._handler.dispatch(request)).body
        with self._handler.filters.recording(request) as in_flight:
            response = await self._handler.dispatch(request)
            in_flight.complete(response)
        return response.body

    async def watch(self, call: ApiRequest) -> AsyncIterator[RawWatchEvent]:
        """Start a watch without HTTP, and yield its events until the server ends it."""
        response = await self._handler.dispatch(self._request(call))
        assert response.events is not None
        try:
            async for batch in response.events:
                for event in batch:
                    if event.type == "ERROR":
                        raise from_tree(from_json(event.raw))
                    yield event
        finally:
            await close(response.events)

    def _request(self, call: ApiRequest) -> Request:
        query = dict(call.query)
        if call.verb == "watch":
            query["watch"] = "true"
        return Request(
            method=METHODS[call.verb],
            path="/" + call.resource.path(call.namespace, call.name, call.subresource).lstrip("/"),
            user=self._user,
            query=query,
            headers={"content-type": call.content_type},
            body=call.body,
            ignores_warnings=True,
            is_in_process=True,
        )

"""
Ends watches, logs, shells and proxied connections whose user has lost the right to them.

Kubernetes decides once, when a request begins: whoever keeps a watch open hears of Secrets for as long as they like.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from edgekube.api.errors import Forbidden, Unauthorized
from edgekube.apiserver.authn.authenticator import AuthenticatorChain, Credentials, credentials_of
from edgekube.apiserver.authn.impersonation import impersonated_user
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.request import Events, Response
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.base.user import ANONYMOUS
from edgekube.apiserver.cache.watch_stream import close
from edgekube.apiserver.endpoints.handler import access_of
from edgekube.apiserver.serving.parsing import RequestHead
from edgekube.lib.aio import abort
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.time_budget import TimeBudget

REVIEW_SECONDS = 15.0
"""Between two reviews; a request is first reviewed when it has lasted from one to the next."""
_SHELLS = frozenset({"exec", "attach", "portforward"})


class Reauthorizer:
    """Authenticates and authorizes long-running requests again; run `run`."""

    def __init__(self, authentication: AuthenticatorChain, authorization: AuthorizerChain) -> None:
        self._authentication = authentication
        self._authorization = authorization
        self._running: dict[object, tuple[asyncio.Transport, RequestHead]] = {}

    @contextmanager
    def tracking(self, transport: asyncio.Transport | None, sent: RequestHead) -> Iterator[None]:
        """Have a request reviewed while it is answered."""
        key = object()
        if transport is not None:
            self._running[key] = (transport, sent)
        try:
            yield
        finally:
            self._running.pop(key, None)

    def guard(self, sent: RequestHead, response: Response) -> Response:
        """Return the response; a watch of Secrets is reviewed before each event, since they are replaced at once."""
        if response.events is not None and (address := parse_path(sent.path)) and address.plural == "secrets":
            response.events = self._while_allowed(sent, response.events)
        return response

    async def run(self) -> None:
        """Close the connections of requests that would be refused now, until cancelled."""
        budget = TimeBudget()
        while True:
            keys = tuple(self._running)
            await asyncio.sleep(REVIEW_SECONDS)
            for key in keys:
                # Nobody loses a right because the store is away.
                with suppress(EdgekubeError):
                    await self._review(key)
                await budget.checkpoint()

    async def _review(self, key: object) -> None:
        if key not in self._running:
            return
        transport, sent = self._running[key]
        credentials = replace(credentials_of(sent.headers, sent.certificate), may_have_expired=True)
        if not await self._is_allowed(sent, credentials) and key in self._running:
            abort(transport)

    async def _while_allowed(self, sent: RequestHead, events: Events) -> Events:
        credentials = credentials_of(sent.headers, sent.certificate)
        try:
            async for batch in events:
                if not await self._is_allowed(sent, credentials):
                    return
                yield batch
        finally:
            await close(events)

    async def _is_allowed(self, sent: RequestHead, credentials: Credentials) -> bool:
        action = action_of(sent)
        try:
            user = await self._authentication.user_of(credentials)
            user = impersonated_user(user, sent.headers, self._authorization, action=action)
        except (Unauthorized, Forbidden):
            return False
        return self._authorization.allows(user, action)


def action_of(sent: RequestHead) -> AccessRequest:
    """Return what a request does, whoever sends it: a shell is created, also by GET. Raises MethodNotAllowed."""
    request = sent.to_request(ANONYMOUS)
    access = access_of(request, parse_path(sent.path))
    if (access.group, access.plural) == ("", "pods") and access.subresource in _SHELLS:
        return replace(access, verb="create")
    return access

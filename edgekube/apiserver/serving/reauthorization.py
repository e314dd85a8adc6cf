"""Terminates watches, log streams, shells and proxied connections whose user has lost access.

Kubernetes authorizes a request only once, when it starts. There, a user who keeps a watch open continues to
receive Secrets after losing the permission.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from edgekube.api.errors import Forbidden, Quarantined, Unauthorized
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
"""The interval between checks. A request is first checked after it has been open for a full interval."""
_SHELLS = frozenset({"exec", "attach", "portforward"})


class Reauthorizer:
    """Periodically repeats authentication and authorization for long-running requests.

    The checks happen only while `run` is running.
    """

    def __init__(self, authentication: AuthenticatorChain, authorization: AuthorizerChain) -> None:
        self._authentication = authentication
        self._authorization = authorization
        self._running: dict[object, tuple[asyncio.Transport, RequestHead]] = {}

    @contextmanager
    def tracking(self, transport: asyncio.Transport | None, head: RequestHead) -> Iterator[None]:
        """Register a long-running request, so that its authorization is rechecked periodically.

        This is a context manager. The request stays registered until the `with` block exits.
        """
        key = object()
        if transport is not None:
            self._running[key] = (transport, head)
        try:
            yield
        finally:
            self._running.pop(key, None)

    def guard(self, head: RequestHead, response: Response) -> Response:
        """If the response is a watch of Secrets, recheck permissions before each batch of events.

        Administrators often rotate Secrets right after they revoke a user's access. With only the periodic
        check, that user could still receive the new values.
        """
        if response.events is not None and (address := parse_path(head.path)) and address.plural == "secrets":
            response.events = self._while_allowed(head, response.events)
        return response

    async def run(self) -> None:
        """Close each long-running API request whose user has lost access, until canceled."""
        budget = TimeBudget()
        while True:
            keys = tuple(self._running)
            await asyncio.sleep(REVIEW_SECONDS)
            for key in keys:
                # A store outage must not revoke a user's access.
                with suppress(EdgekubeError):
                    await self._review(key)
                await budget.checkpoint()

    async def _review(self, key: object) -> None:
        if key not in self._running:
            return
        transport, head = self._running[key]
        credentials = replace(credentials_of(head.headers, head.certificate), may_have_expired=True)
        if not await self._is_allowed(head, credentials) and key in self._running:
            abort(transport)

    async def _while_allowed(self, head: RequestHead, events: Events) -> Events:
        credentials = credentials_of(head.headers, head.certificate)
        try:
            async for batch in events:
                if not await self._is_allowed(head, credentials):
                    return
                yield batch
        finally:
            await close(events)

    async def _is_allowed(self, head: RequestHead, credentials: Credentials) -> bool:
        action = action_of(head)
        try:
            user = await self._authentication.user_of(credentials)
            user = impersonated_user(user, head.headers, self._authorization, action=action)
        except (Unauthorized, Forbidden, Quarantined):
            return False
        return self._authorization.allows(user, action)


def action_of(head: RequestHead) -> AccessRequest:
    """Return the authorization attributes of an API request, apart from its user.

    Exec, attach and port-forward require the verb `create`, even with the HTTP method GET.

    Raises:
        MethodNotAllowed: The HTTP method is not valid for the URL path.
    """
    request = head.to_request(ANONYMOUS)
    access = access_of(request, parse_path(head.path))
    if (access.group, access.plural) == ("", "pods") and access.subresource in _SHELLS:
        return replace(access, verb="create")
    return access

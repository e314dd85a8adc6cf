"""Terminates watches, log streams, shells and proxied connections whose user has lost access.

Kubernetes authorizes a request only once, when it starts. There, a user who keeps a watch open continues to
receive Secrets after losing the permission.

Here, such a request ends when its credential expires. It is also checked again whenever an object that grants
access changes, and periodically for all other causes, such as a deleted pod or a corrected clock.
"""

import asyncio
import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TypedDict

import msgspec
from msgspec.structs import replace

from edgekube.api.errors import Forbidden, MethodNotAllowed, Quarantined, RequestEntityTooLarge, Unauthorized
from edgekube.api.kinds import rbac_v1
from edgekube.api.kinds.core_v1 import SECRETS, SERVICE_ACCOUNTS
from edgekube.apiserver.authn.authenticator import PROTOCOLS_HEADER, AuthenticatorChain, credentials_of
from edgekube.apiserver.authn.certificates import CertificateSubject
from edgekube.apiserver.authn.impersonation import impersonated_user
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.request import Events, Request, Response
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.base.user import ANONYMOUS, User
from edgekube.apiserver.cache import WatchCache
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.cache.watch_stream import DerivedEvents, close
from edgekube.apiserver.endpoints.request_filters import LONG_RUNNING, access_of
from edgekube.apiserver.serving.parsing import RequestHead
from edgekube.lib.aio import abort
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.tasks import TaskGroup
from edgekube.lib.time_budget import TimeBudget

REVIEW_SECONDS = 15.0
"""The interval between checks. A request is first checked after it has been open for a full interval."""
PAUSE_SECONDS = 1.0
"""The minimum time between two checks that changed objects cause."""
EXPIRY_GRACE_SECONDS = 0.5
"""The time that a watch gets to end normally after its credential has expired."""
_GRANTING = (SERVICE_ACCOUNTS, SECRETS, *rbac_v1.RESOURCES)
"""The resources that can revoke a credential or a permission. Pods are omitted because they change often."""
_SHELLS = frozenset({("pods", "exec"), ("pods", "attach"), ("pods", "portforward"), ("nodes", "ssh")})
_IDENTITY_HEADERS = ("authorization", PROTOCOLS_HEADER, "impersonate-")
MAX_ORIGIN_BYTES = 16 << 10


class _Certificate(TypedDict, total=False):
    """The fields of a client certificate that authentication needs."""

    subject: CertificateSubject
    notBefore: str
    notAfter: str


class _Origin(msgspec.Struct, frozen=True, kw_only=True):
    method: str
    path: str
    headers: dict[str, str]
    certificate: _Certificate
    user: str
    groups: tuple[str, ...]


def origin_of(request: Request) -> bytes:
    """Encode the credentials of a request, so that a session that it creates can end together with them.

    Pass the result to `Reauthorizer.is_valid` later. It may contain a bearer token, so keep it secret.

    Raises:
        RequestEntityTooLarge: The credentials are too large to store.
    """
    origin = _Origin(
        method=request.method,
        path=request.path,
        headers={
            name: value for name, value in request.headers.items() if name.startswith(_IDENTITY_HEADERS)
        },
        certificate=msgspec.convert(request.certificate or {}, _Certificate),
        user=request.user.name,
        groups=request.user.groups,
    )
    if len(encoded := msgspec.json.encode(origin)) > MAX_ORIGIN_BYTES:
        raise RequestEntityTooLarge(f"the credentials of a session are limited to {MAX_ORIGIN_BYTES} bytes")
    return encoded


class Reauthorizer:
    """Repeats authentication and authorization for long-running requests.

    The checks happen only while `run` is running.
    """

    def __init__(self, authentication: AuthenticatorChain, authorization: AuthorizerChain) -> None:
        self._authentication = authentication
        self._authorization = authorization
        self._running: dict[object, tuple[asyncio.Transport, RequestHead]] = {}

    @contextmanager
    def tracking(
        self, transport: asyncio.Transport | None, head: RequestHead, *, expires: float
    ) -> Iterator[None]:
        """Register a long-running request, so that it ends when its user loses access.

        This is a context manager. The request stays registered until the `with` block exits.

        Args:
            expires: The Unix time at which the request's credential expires.
        """
        key = object()
        timer = None
        if transport is not None:
            self._running[key] = (transport, head)
            if expires < math.inf:
                seconds = expires - time.time() + EXPIRY_GRACE_SECONDS
                timer = asyncio.get_running_loop().call_later(seconds, _expire, transport, head)
        try:
            yield
        finally:
            self._running.pop(key, None)
            if timer is not None:
                timer.cancel()

    def guard(self, head: RequestHead, response: Response) -> Response:
        """If the response is a watch of Secrets, recheck permissions before each batch of events.

        Administrators often rotate Secrets right after they revoke a user's access. With only the periodic
        check, that user could still receive the new values.
        """
        if response.events is not None and (address := parse_path(head.path)) and address.plural == "secrets":
            response.events = DerivedEvents(self._while_allowed(head, response.events), response.events)
        return response

    async def run(self, caches: WatchCaches) -> None:
        """Close each long-running API request whose user has lost access, until canceled."""
        changed = asyncio.Event()
        if self._running:
            changed.set()  # Permissions may have changed since the previous run.
        async with TaskGroup() as group:
            group.create_task(self._review_periodically())
            for resource in _GRANTING:
                group.create_task(_report_changes(caches.of(resource), changed))
            while True:
                await changed.wait()
                changed.clear()
                # A short request must finish, even if it is the one that removes its user's permission.
                await self._review(
                    [key for key, (_, head) in self._running.items() if _is_long_running(head)]
                )
                await asyncio.sleep(PAUSE_SECONDS)

    async def is_valid(self, origin: bytes) -> bool:
        """Return whether the credentials from `origin_of` still authenticate the same user and groups."""
        saved = msgspec.json.decode(origin, type=_Origin)
        user = await self.user_of(RequestHead(saved.method, saved.path, {}, saved.headers, saved.certificate))
        return user is not None and (user.name, user.groups) == (saved.user, saved.groups)

    async def user_of(self, head: RequestHead) -> User | None:
        """Authenticate an earlier request again. Return None if its credential is no longer valid."""
        try:
            user = await self._authentication.user_of(credentials_of(head.headers, head.certificate))
            return impersonated_user(user, head.headers, self._authorization, action=action_of(head))
        except (Unauthorized, Forbidden, Quarantined):
            return None

    async def _review_periodically(self) -> None:
        while True:
            keys = tuple(self._running)
            await asyncio.sleep(REVIEW_SECONDS)
            await self._review(keys)

    async def _review(self, keys: Iterable[object]) -> None:
        budget = TimeBudget()
        for key in keys:
            if key in self._running:
                transport, head = self._running[key]
                # A store outage must not revoke a user's access.
                with suppress(EdgekubeError):
                    if not await self._is_allowed(head) and key in self._running:
                        abort(transport)
            await budget.checkpoint()

    async def _while_allowed(self, head: RequestHead, events: Events) -> Events:
        try:
            async for batch in events:
                if not await self._is_allowed(head):
                    return
                yield batch
                del batch  # An idle watch must not keep its last events in memory.
        finally:
            await close(events)

    async def _is_allowed(self, head: RequestHead) -> bool:
        user = await self.user_of(head)
        return user is not None and self._authorization.allows(user, action_of(head))


async def _report_changes(cache: WatchCache, changed: asyncio.Event) -> None:
    while True:
        await cache.wait_for(cache.revision + 1)
        changed.set()


def _expire(transport: asyncio.Transport, head: RequestHead) -> None:
    if _is_long_running(head):
        abort(transport)


def _is_long_running(head: RequestHead) -> bool:
    try:
        action = action_of(head)
    except MethodNotAllowed:
        return False
    is_upgrade = "upgrade" in head.headers and bool(action.plural)
    return is_upgrade or action.verb == "watch" or action.subresource in LONG_RUNNING


def action_of(head: RequestHead) -> AccessRequest:
    """Return the authorization attributes of an API request, apart from its user.

    Exec, attach, port-forward, SSH and archives require the verb `create`, even with the HTTP method GET.

    Raises:
        MethodNotAllowed: The HTTP method is not valid for the URL path.
    """
    request = head.to_request(ANONYMOUS)
    access = access_of(request, parse_path(head.path))
    stream = (access.plural, access.subresource)
    if (not access.group and stream in _SHELLS) or stream == ("localvolumes", "archive"):
        return replace(access, verb="create")
    return access

"""Authentication: the chain of authenticators that turns credentials into a user."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import msgspec

from edgekube.api.errors import Unauthorized
from edgekube.apiserver.base.user import ANONYMOUS, User, with_authenticated_group
from edgekube.lib.formats.base64url import decode_base64url

BEARER = "bearer "
PROTOCOLS_HEADER = "sec-websocket-protocol"
TOKEN_SUBPROTOCOL = "base64url.bearer.authorization.k8s.io."  # noqa: S105 - a prefix


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """A request's credentials: bearer token, and client certificate as ssl's getpeercert returns it."""

    token: str = ""
    certificate: Mapping[str, Any] = msgspec.field(default_factory=dict)
    may_have_expired: bool = False
    """Of a request under way: a pod's `exec` may last longer than the token it began with."""


class Authenticator(Protocol):
    """One method of authentication (authenticator.Request)."""

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the user; None when these credentials are not of this authenticator's kind."""
        ...


def credentials_of(headers: Mapping[str, str], certificate: Mapping[str, Any] | None) -> Credentials:
    """Collect a request's credentials (header names in lower case)."""
    header = headers.get("authorization", "")
    token = header[len(BEARER) :].strip() if header[: len(BEARER)].lower() == BEARER else ""
    if not token and PROTOCOLS_HEADER in headers:
        token = _websocket_token(headers[PROTOCOLS_HEADER])
    return Credentials(token=token, certificate=certificate or {})


def _websocket_token(header: str) -> str:
    """Return the token a browser sends as a subprotocol, since it cannot set headers; "" without one."""
    for name in header.replace("\n", ",").split(","):
        if (text := name.strip()).startswith(TOKEN_SUBPROTOCOL):
            encoded = text.removeprefix(TOKEN_SUBPROTOCOL)
            try:
                return decode_base64url(encoded).decode()
            except ValueError as error:
                raise Unauthorized("Unauthorized") from error
    return ""


class AuthenticatorChain:
    """The authenticators in order; the first that returns a user wins."""

    def __init__(self, authenticators: Sequence[Authenticator], *, anonymous: bool = True) -> None:
        self._anonymous = anonymous
        self._authenticators = tuple(authenticators)

    async def user_of(self, credentials: Credentials) -> User:
        """Return the user; without credentials the anonymous one, if that is allowed. Raises Unauthorized."""
        for authenticator in self._authenticators:
            user = await authenticator.authenticate(credentials)
            if user is not None:
                return with_authenticated_group(user)
        if credentials.token or not self._anonymous:
            raise Unauthorized("Unauthorized")
        return ANONYMOUS

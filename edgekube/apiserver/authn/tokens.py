"""Authenticates opaque bearer tokens, which are static tokens and bootstrap tokens."""

import hashlib
import hmac
import math
import re
from collections.abc import Callable, Mapping
from datetime import datetime

from edgekube.api.edge.join_tokens import TokenTerms
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.resource import Key
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.admission import ObjectReader
from edgekube.apiserver.base.user import User, with_authenticated_group

BOOTSTRAP_TOKEN = re.compile(r"([a-z0-9]{6})\.([a-z0-9]{16})")
BOOTSTRAP_TYPE = "bootstrap.kubernetes.io/token"
BOOTSTRAPPERS_GROUP = "system:bootstrappers"
EXTRA_GROUP = re.compile(r"system:bootstrappers:[a-z0-9:-]{0,255}[a-z0-9]")
"""The pattern for a bootstrap token's extra groups (bootstrapapi.BootstrapGroupPattern).

It prevents a user who can write Secrets in kube-system from joining arbitrary groups.
"""


class StaticTokenAuthenticator:
    """Authenticates bearer tokens that are kept in memory.

    It compares hashes of the tokens to prevent timing attacks.
    """

    def __init__(self, users: Mapping[str, User]) -> None:
        self._users = {_digest(token): with_authenticated_group(user) for token, user in users.items()}

    def add(self, token: str, user: User) -> None:
        """Accept one more token."""
        self._users[_digest(token)] = with_authenticated_group(user)

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the token's user, or None if the token is unknown."""
        return self._users.get(_digest(credentials.token)) if credentials.token else None


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


class BootstrapTokenAuthenticator:
    """Authenticates bootstrap tokens, which are stored in Secrets in kube-system.

    A token has the form `<id>.<secret>`. See "Bootstrap Tokens" in the Kubernetes documentation.
    """

    def __init__(self, objects: ObjectReader, now: Callable[[], datetime]) -> None:
        self._objects = objects
        self._now = now

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the user `system:bootstrap:<id>` for a valid bootstrap token, or else None.

        A valid token is enabled for authentication, has not expired and has not reached its maximum number of
        uses.
        """
        match = BOOTSTRAP_TOKEN.fullmatch(credentials.token)
        if match is None:
            return None
        name, secret = match.groups()
        found = await self._objects.find(SECRETS, Key("kube-system", f"bootstrap-token-{name}"))
        if found is None or found.get("type") != BOOTSTRAP_TYPE or "deletionTimestamp" in found["metadata"]:
            return None
        terms = TokenTerms.parse(found.get("data") or {})
        data = terms.fields
        if not hmac.compare_digest(data.get("token-secret", "").encode(), secret.encode()):
            return None
        expires = math.inf if terms.end is None else terms.end
        if data.get("usage-bootstrap-authentication") != "true" or expires <= self._now().timestamp():
            return None
        extra = tuple(group for group in data.get("auth-extra-groups", "").split(",") if group)
        if terms.id != name or terms.is_used_up or not all(map(EXTRA_GROUP.fullmatch, extra)):
            return None
        return User(f"system:bootstrap:{name}", (BOOTSTRAPPERS_GROUP, *extra), expires=expires)

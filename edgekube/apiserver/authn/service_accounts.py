"""Issues and authenticates ServiceAccount tokens (KEP-1205).

Tokens are issued through the TokenRequest API. Each is bound to a ServiceAccount, and often also to a pod.
"""

import hashlib
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import msgspec

from edgekube.api.kinds.core_v1 import NODES, PODS, SECRETS, SERVICE_ACCOUNTS
from edgekube.api.resource import AnyResource, Key
from edgekube.apiserver.authn import jwt
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.admission import ObjectReader
from edgekube.apiserver.base.user import User, service_account
from edgekube.client.control.recorded_times import RecordedTimes
from edgekube.lib.clock import Clock, parse_datetime

KUBERNETES_CLAIM = "kubernetes.io"
BOUND_OBJECTS: Mapping[str, AnyResource] = {"pod": PODS, "secret": SECRETS, "node": NODES}
"""The resources that a token can be bound to, by claim name. Deleting the object invalidates the token."""
BOUND_IN_EXTRA = frozenset({"pod", "node"})
"""The kinds of bound objects that are listed in the user's `extra` field."""
MAX_CACHED_TOKENS = 4096
"""The maximum number of verified tokens whose claims are cached."""
MAX_CACHED_TOKEN_LENGTH = 2048
"""The maximum length of a cached token. Users choose the audiences, so they can make a token very long."""
DELETION_LEEWAY = timedelta(seconds=60)
"""The time a token stays valid after the deletionTimestamp of its pod, as in Kubernetes.

The containers of a terminating pod still need their token. Deleting any other object invalidates its tokens
immediately, even if a finalizer keeps the object.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceAccountTokenConfig:
    """The signing key (P-256, as PEM), issuer and audiences of ServiceAccount tokens."""

    key: bytes
    issuer: str
    audiences: tuple[str, ...]
    other_key: bytes = b""
    """A second key whose tokens are accepted during a rotation. It does not sign."""


class _Lifetime(msgspec.Struct, frozen=True, rename="camel"):
    uid: str
    deletion_timestamp: str | None = None


class _BoundObject(msgspec.Struct, frozen=True):
    """The few fields of a ServiceAccount or pod that are decoded to check each token."""

    metadata: _Lifetime


class ServiceAccountTokens:
    """Issues and authenticates ServiceAccount tokens, and caches verified tokens by their hash."""

    def __init__(
        self,
        config: ServiceAccountTokenConfig,
        objects: ObjectReader,
        now: Callable[[], datetime],
        *,
        tick: Clock = time.monotonic,
    ) -> None:
        self.config = config
        self._objects = objects
        self._now = now
        self._times = RecordedTimes(lambda: now().timestamp(), tick)
        self._signer = jwt.TokenSigner(config.key)
        self._verifiers = (self._signer, *((jwt.TokenSigner(config.other_key),) if config.other_key else ()))
        self._verified: dict[bytes, dict[str, Any]] = {}

    def issue(
        self,
        namespace: str,
        account: Mapping[str, str],
        *,
        seconds: int,
        audiences: Sequence[str] = (),
        bound: Mapping[str, Mapping[str, str]] | None = None,
    ) -> str:
        """Issue a signed token for a ServiceAccount.

        Args:
            namespace: The ServiceAccount's namespace.
            account: The ServiceAccount's `name` and `uid`.
            seconds: The token's lifetime.
            audiences: The token's audiences. If empty, the configured audiences are used.
            bound: The objects that the token is bound to, such as `{"pod": {"name": ..., "uid": ...}}`.
        """
        now = int(self._times.now())
        claims = {
            "aud": list(audiences or self.config.audiences),
            "exp": now + seconds,
            "iat": now,
            "iss": self.config.issuer,
            "jti": str(uuid.uuid4()),
            KUBERNETES_CLAIM: {"namespace": namespace, "serviceaccount": dict(account), **(bound or {})},
            "nbf": now,
            "sub": f"system:serviceaccount:{namespace}:{account['name']}",
        }
        return self._signer.sign(claims)

    def expiry(self, seconds: int) -> datetime:
        """Return the expiration time of a token that is issued now with a lifetime of `seconds`."""
        return self._now() + timedelta(seconds=seconds)

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the user of a valid ServiceAccount token, or None for any other credentials."""
        if not jwt.looks_like_jwt(credentials.token):
            return None
        return await self.user_of(credentials.token, self.config.audiences)

    async def user_of(self, token: str, audiences: Sequence[str]) -> User | None:
        """Return the ServiceAccount user of a token, or None if the token is not valid.

        Args:
            token: The bearer token.
            audiences: The accepted audiences. The token must have at least one of them.
        """
        claims = self._claims(token)
        if claims is None or not _matches_issuer_and_audience(claims, self.config.issuer, audiences):
            return None
        expires = self._expires(claims)
        if self._times.now() >= expires:
            return None
        private = claims[KUBERNETES_CLAIM]
        namespace = private["namespace"]
        account = private["serviceaccount"]
        if not await self._exists(SERVICE_ACCOUNTS, namespace, account):
            return None
        extra: dict[str, Sequence[str]] = {}
        if "jti" in claims:
            extra["authentication.kubernetes.io/credential-id"] = (f"JTI={claims['jti']}",)
        for kind, resource in BOUND_OBJECTS.items():
            if (reference := private.get(kind)) is None:
                continue
            # A pod's token also names the node, but it is bound only to the pod (KEP-4193).
            binds = kind != "node" or "pod" not in private
            if binds and not await self._exists(
                resource, namespace if resource.namespaced else "", reference
            ):
                return None
            if kind in BOUND_IN_EXTRA:
                extra |= {
                    f"authentication.kubernetes.io/{kind}-{key}": (reference[key],) for key in reference
                }
        return replace(service_account(namespace, account["name"], account["uid"], extra), expires=expires)

    def audiences(self, token: str, requested: Sequence[str]) -> list[str]:
        """Return the requested audiences that the token is valid for."""
        claims = self._claims(token) or {}
        return [audience for audience in requested if audience in claims.get("aud", ())]

    def public_keys(self) -> list[dict[str, str]]:
        """Return the public keys that verify this cluster's tokens, as JSON Web Keys."""
        return [each.public() for each in self._verifiers]

    def _expires(self, claims: Mapping[str, Any]) -> float:
        """Return the Unix time at which a token expires, corrected for changes to the system clock.

        The `nbf` (not before) claim is not checked here, because a valid signature already proves that this
        cluster issued the token in the past. Tokens contain that claim only for other verifiers.
        """
        issued: int = claims.get("iat", 0)
        expires: int = claims.get("exp", 0)
        return self._times.past(issued) + expires - issued

    async def _exists(self, resource: AnyResource, namespace: str, reference: Mapping[str, str]) -> bool:
        """Return whether the object that a token is bound to still exists with the same UID.

        An object with a deletionTimestamp counts as deleted. See `DELETION_LEEWAY` for the exception.
        """
        found = await self._objects.find_as(resource, Key(namespace, reference["name"]), shape=_BoundObject)
        if found is None or found.metadata.uid != reference["uid"]:
            return False
        deleted = found.metadata.deletion_timestamp
        return not deleted or (resource is PODS and self._now() - DELETION_LEEWAY < parse_datetime(deleted))

    def _claims(self, token: str) -> dict[str, Any] | None:
        digest = hashlib.sha256(token.encode()).digest()
        claims = self._verified.get(digest)
        if claims is None:
            if (claims := self._verify(token)) is None:
                return None
            if len(self._verified) >= MAX_CACHED_TOKENS:
                self._verified.clear()
            if len(token) <= MAX_CACHED_TOKEN_LENGTH:
                self._verified[digest] = claims
        return claims

    def _verify(self, token: str) -> dict[str, Any] | None:
        for verifier in self._verifiers:
            with suppress(jwt.InvalidToken):
                return verifier.verify(token)
        return None


def _matches_issuer_and_audience(claims: Mapping[str, Any], issuer: str, audiences: Sequence[str]) -> bool:
    return (
        claims.get("iss") == issuer
        and bool(set(claims.get("aud", ())) & set(audiences))
        and KUBERNETES_CLAIM in claims
    )

"""ServiceAccount tokens: issued by TokenRequest, bound to an account and often to a pod (KEP-1205)."""

import hashlib
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import msgspec

from edgekube.api.kinds.core_v1 import NODES, PODS, SECRETS, SERVICE_ACCOUNTS
from edgekube.api.resource import AnyResource, Key
from edgekube.apiserver.authn import jwt
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.admission import ObjectReader
from edgekube.apiserver.base.user import User, service_account
from edgekube.control.recorded_times import RecordedTimes
from edgekube.lib.clock import Clock, parse_datetime

KUBERNETES_CLAIM = "kubernetes.io"
BOUND_OBJECTS: Mapping[str, AnyResource] = {"pod": PODS, "secret": SECRETS, "node": NODES}
"""Objects besides the account whose end is the token's end, by their claim."""
BOUND_IN_EXTRA = frozenset({"pod", "node"})
"""Bound objects that the user's extra names."""
VERIFIED_LIMIT = 4096
VERIFIED_LENGTH = 2048
"""Tokens whose claims are kept, and their characters: users choose the audiences."""
DELETION_LEEWAY = timedelta(seconds=60)
"""How long after its deletionTimestamp an object that a finalizer keeps still has tokens, as in Kubernetes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceAccountTokenConfig:
    """Signing key (PEM, P-256), issuer and audiences of ServiceAccount tokens."""

    key: bytes
    issuer: str
    audiences: tuple[str, ...]


class _Lifetime(msgspec.Struct, frozen=True, rename="camel"):
    uid: str
    deletion_timestamp: str | None = None


class _BoundObject(msgspec.Struct, frozen=True):
    """What every request with a token reads of its account and its pod."""

    metadata: _Lifetime


class ServiceAccountTokens:
    """Issues and authenticates ServiceAccount tokens; verified signatures are cached by digest."""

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
        """Return a token of `account` (name, uid), valid for `seconds`; `bound` is e.g. {"pod": {name, uid}}."""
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
        """Return the expiration time of a token issued now for so many seconds."""
        return self._now() + timedelta(seconds=seconds)

    async def authenticate(self, credentials: Credentials) -> User | None:
        """Return the ServiceAccount as a user."""
        if not jwt.looks_like(credentials.token):
            return None
        return await self.user_of(
            credentials.token, self.config.audiences, may_have_expired=credentials.may_have_expired
        )

    async def user_of(
        self, token: str, audiences: Sequence[str], *, may_have_expired: bool = False
    ) -> User | None:
        """Return the ServiceAccount if the token is valid now and for one of `audiences`."""
        claims = self._claims(token)
        if claims is None or not _is_for(claims, self.config.issuer, audiences):
            return None
        if not may_have_expired and self._has_expired(claims):
            return None
        private = claims[KUBERNETES_CLAIM]
        namespace = private["namespace"]
        account = private["serviceaccount"]
        if not await self._lives(SERVICE_ACCOUNTS, namespace, account):
            return None
        extra: dict[str, Sequence[str]] = {}
        if "jti" in claims:
            extra["authentication.kubernetes.io/credential-id"] = (f"JTI={claims['jti']}",)
        for kind, row in BOUND_OBJECTS.items():
            if (reference := private.get(kind)) is None:
                continue
            # A pod's token names its node, but lives as long as the pod (KEP-4193).
            binds = kind != "node" or "pod" not in private
            if binds and not await self._lives(row, namespace if row.namespaced else "", reference):
                return None
            if kind in BOUND_IN_EXTRA:
                extra |= {
                    f"authentication.kubernetes.io/{kind}-{key}": (reference[key],) for key in reference
                }
        return service_account(namespace, account["name"], account["uid"], extra)

    def audiences(self, token: str, wanted: Sequence[str]) -> list[str]:
        """Return those of `wanted` that a token is valid for."""
        claims = self._claims(token) or {}
        return [audience for audience in wanted if audience in claims.get("aud", ())]

    def public_keys(self) -> list[dict[str, str]]:
        """Return the keys that verify our tokens, as JSON Web Keys."""
        return [self._signer.public()]

    def _has_expired(self, claims: Mapping[str, Any]) -> bool:
        """
        Tell whether a token has lived its time; a clock that is set meanwhile neither shortens nor lengthens that.

        `nbf` is for other verifiers: our own signature proves that the token was issued, whatever the clock says.
        """
        issued: int = claims.get("iat", 0)
        return bool(self._times.now() - self._times.past(issued) >= claims.get("exp", 0) - issued)

    async def _lives(self, row: AnyResource, namespace: str, reference: Mapping[str, str]) -> bool:
        found = await self._objects.find_as(row, Key(namespace, reference["name"]), shape=_BoundObject)
        if found is None or found.metadata.uid != reference["uid"]:
            return False
        deleted = found.metadata.deletion_timestamp
        return not deleted or self._now() - DELETION_LEEWAY < parse_datetime(deleted)

    def _claims(self, token: str) -> dict[str, Any] | None:
        digest = hashlib.sha256(token.encode()).digest()
        claims = self._verified.get(digest)
        if claims is None:
            try:
                claims = self._signer.verify(token)
            except jwt.InvalidToken:
                return None
            if len(self._verified) >= VERIFIED_LIMIT:
                self._verified.clear()
            if len(token) <= VERIFIED_LENGTH:
                self._verified[digest] = claims
        return claims


def _is_for(claims: Mapping[str, Any], issuer: str, audiences: Sequence[str]) -> bool:
    return (
        claims.get("iss") == issuer
        and bool(set(claims.get("aud", ())) & set(audiences))
        and KUBERNETES_CLAIM in claims
    )

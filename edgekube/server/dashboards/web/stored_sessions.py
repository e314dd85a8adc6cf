"""Store the sign-in links and sessions of the web page as Secrets in kube-system.

Sessions survive a server restart, and deleting a Secret revokes its session. The browser authenticates
with a random value, and the Secret holds only a hash of that value. A session also ends with the
certificate or token that created its link, so the Secret holds that credential. Each Secret is encrypted with
AES-GCM, so a user with access to Secrets can neither read the credential nor forge a session.
"""

import asyncio
import base64
import hashlib
import hmac
import secrets
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informer
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock
from edgekube.server.dashboards.web.gateway import SESSION_SECONDS

TYPE = "edgekube.io/dashboard-session"
NAMESPACE = "kube-system"
LINK = "dashboard-link-"
SESSION = "dashboard-session-"
LINK_SECONDS = 600
CLOCK_SLACK_SECONDS = 300
NONCE_BYTES = 12
MAX_PER_USER = 10
"""The maximum number of links and sessions per user or namespace. A further link revokes the oldest one."""


class _Grant(msgspec.Struct, frozen=True):
    user: str
    groups: tuple[str, ...]
    begin: float
    seconds: int
    origin: bytes
    """The credential that created the link, in the form that `is_valid` accepts."""
    namespace: str = ""
    """The namespace whose limit the link counts against, or "" if it counts against that of its user."""


class StoredSessions:
    """Stores the web page's sessions as Secrets. The caller must run `self.informer`.

    The credentials in `access` must have permission to impersonate users. `key` encrypts the Secrets, and
    must be the same on all servers. `is_valid` checks the credential that created a link.
    """

    def __init__(
        self,
        client: Client,
        access: ClientConfig,
        *,
        key: bytes,
        is_valid: Callable[[bytes], Awaitable[bool]],
        clock: Clock = time.time,
    ) -> None:
        self._client = client
        self._access = access
        self._clock = clock
        self._is_valid = is_valid
        self._cipher = AESGCM(hmac.digest(key, TYPE.encode(), "sha256"))
        self._linking = asyncio.Lock()
        self.informer = Informer(client, SECRETS, fields=f"metadata.namespace={NAMESPACE},type={TYPE}")

    async def create_link(
        self, user: str, groups: tuple[str, ...], *, origin: bytes, namespace: str = ""
    ) -> str:
        """Create a link that signs a user in to the web page, and return its one-time code.

        Args:
            origin: The credential with which the user requested the link.
            namespace: The namespace that the link is for, if the user may not view the whole cluster. Such
                links share one limit, because the user may be able to create any number of ServiceAccounts.

        Raises:
            StatusError: The API server rejected the request.
        """
        async with self._linking:
            own = [
                (grant.begin, each)
                for each in self.informer
                if (grant := self._read(each))
                and grant.namespace == namespace
                and (namespace or grant.user == user)
            ]
            for _, each in sorted(own, key=lambda pair: pair[0])[: 1 - MAX_PER_USER]:
                await self._delete(each)
            code = secrets.token_hex(16)
            link = _Grant(user, groups, self._clock(), LINK_SECONDS, origin, namespace)
            await self._create(_key_of(LINK, code), link)
        return code

    async def sign_in(self, code: str, secret: str) -> bool:
        """Redeem the one-time code of a sign-in link and start a session.

        Return False if the code is invalid. If two clients redeem the same link at once, only the client that
        deletes the link's Secret succeeds.
        """
        link = self.informer.get(_key_of(LINK, code))
        grant = self._read(link)
        if (
            link is None
            or grant is None
            or not await self._is_valid(grant.origin)
            or not await self._delete(link)
        ):
            return False
        await self._create(
            _key_of(SESSION, secret),
            msgspec.structs.replace(grant, begin=self._clock(), seconds=SESSION_SECONDS),
        )
        return True

    async def user_of(self, secret: str) -> ClientConfig | None:
        """Return credentials that impersonate the user of the web session that `secret` identifies.

        Return None if the session is invalid.
        """
        grant = self._read(self.informer.get(_key_of(SESSION, secret)))
        if grant is None or not await self._is_valid(grant.origin):
            return None
        return self._access._replace(impersonate=grant.user, impersonate_groups=grant.groups)

    async def prune(self) -> None:
        """Delete the Secrets of sign-in links and web sessions that are expired or invalid.

        Raises:
            StatusError: The API server rejected a request.
        """
        for each in self.informer:
            if self._read(each) is None:
                await self._delete(each)

    async def _create(self, key: Key, grant: _Grant) -> None:
        nonce = secrets.token_bytes(NONCE_BYTES)
        sealed = nonce + self._cipher.encrypt(nonce, msgspec.json.encode(grant), key.name.encode())
        meta = meta_v1.ObjectMeta(
            namespace=key.namespace, name=key.name, annotations={"edgekube.io/user": grant.user}
        )
        secret = core_v1.Secret(metadata=meta, type=TYPE, data={"grant": base64.b64encode(sealed).decode()})
        self.informer.observe_write(await self._client.create(SECRETS, secret))

    async def _delete(self, secret: core_v1.Secret) -> bool:
        with suppress(NotFound, Conflict):
            await self._client.delete(SECRETS, key_of(secret), uid=secret.metadata.uid)
            self.informer.observe_delete(secret)
            return True
        return False

    def _read(self, secret: core_v1.Secret | None) -> _Grant | None:
        if secret is None or secret.metadata.deletion_timestamp:
            return None
        try:
            sealed = base64.b64decode(secret.data.get("grant", ""))
            plain = self._cipher.decrypt(
                sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], secret.metadata.name.encode()
            )
        except (InvalidTag, ValueError):
            return None
        grant = msgspec.json.decode(plain, type=_Grant)
        # A grant also expires if the clock is set back. Reject an empty user name, which would skip
        # impersonation.
        return (
            grant
            if grant.user and -CLOCK_SLACK_SECONDS < self._clock() - grant.begin < grant.seconds
            else None
        )


def _key_of(prefix: str, secret: str) -> Key:
    return Key(NAMESPACE, prefix + hashlib.sha256(secret.encode()).hexdigest()[:40])

"""
Encryption of Secrets at rest: the keys in use, and their rotation.

The keys are in the server's directory, as an EncryptionConfiguration that only root may read. A disk keeps what was
replaced or deleted on it for long; it is worth nothing once the key is replaced and the old one overwritten. That
is done by `edgekube secrets-encrypt rotate-keys`, and within an hour after Secrets were replaced or deleted.
"""

import asyncio
import base64
import logging
import secrets
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.lib.filesystem.files import erase, erase_leftovers, write_atomic, write_erasing
from edgekube.store.base import Store, StoreError, StoreUnavailable
from edgekube.store.encryption import KEY_BYTES, EncryptedStore, ValueCipher

log = logging.getLogger(__name__)

ROTATION_SECONDS = 3600.0
"""Between two replacements of the key at least; one writes some 2 KB for each Secret."""
KEPT_SECONDS = 7 * 86400.0
"""How long the state before a restore can be brought back: it needs the keys of its time."""
Keys = dict[str, bytes]
"""By name; the first encrypts, all decrypt."""


class _Key(msgspec.Struct):
    name: str
    secret: str


class _Provider(msgspec.Struct):
    keys: list[_Key]


class _Providers(msgspec.Struct, omit_defaults=True):
    aesgcm: _Provider | None = None
    identity: dict[str, str] | None = None


class _Resource(msgspec.Struct):
    resources: list[str]
    providers: list[_Providers]


class _Configuration(msgspec.Struct, tag_field="kind", tag="EncryptionConfiguration", rename="camel"):
    api_version: str
    resources: list[_Resource]


def load_keys(path: Path) -> Keys:
    """Return the keys of a configuration file; raises StoreError when it cannot be read."""
    try:
        (resource,) = msgspec.json.decode(path.read_bytes(), type=_Configuration).resources
        provider = resource.providers[0].aesgcm
        assert provider is not None
        return {key.name: base64.b64decode(key.secret) for key in provider.keys}
    except (msgspec.DecodeError, ValueError, IndexError, AssertionError) as error:
        raise StoreError(f"{path}: not an EncryptionConfiguration with aesgcm keys: {error}") from error


def configuration_of(keys: Mapping[str, bytes]) -> bytes:
    """Return the configuration file of these keys."""
    made = [_Key(name, base64.b64encode(key).decode()) for name, key in keys.items()]
    providers = [_Providers(aesgcm=_Provider(made)), _Providers(identity={})]
    resource = _Resource(["secrets"], providers)
    return msgspec.json.format(msgspec.json.encode(_Configuration("apiserver.config.k8s.io/v1", [resource])))


def new_key() -> Keys:
    """Return a new key, named after the time."""
    return {
        f"aesgcmkey-{datetime.now(UTC):%Y%m%dT%H%M%S}-{secrets.token_hex(2)}": secrets.token_bytes(KEY_BYTES)
    }


class SecretsEncryption:
    """Encryption keys of a server; use its `store` in place of the given one."""

    def __init__(self, store: Store, config: Path, *, kept: Path) -> None:
        """`kept`: the state before the last restore, which is erased with the keys of its time."""
        self._config = config
        self._kept = kept
        self._rotating = asyncio.Lock()
        if not config.exists():
            write_atomic(config, configuration_of(new_key()))
        erase_leftovers(config.parent)
        self._keys = load_keys(config)
        self.store = EncryptedStore(store, ValueCipher(self._keys), (prefix_of(SECRETS),))

    async def check(self) -> None:
        """Raise StoreError unless the Secrets can be read: the server could not start, and would not say why."""
        try:
            await self.store.list(prefix_of(SECRETS), limit=1)
        except StoreUnavailable as error:
            raise StoreError(f"{error}: put back {self._config}, or restore a snapshot") from error

    @property
    def keys(self) -> Mapping[str, bytes]:
        """All keys that values may be encrypted with."""
        return self._keys

    async def run(self) -> None:
        """Finish what was interrupted, then replace the key when old values may be on the disk; until cancelled."""
        if len(self._keys) > 1:
            await self._finish()
        await self._rotate_regularly()

    async def _rotate_regularly(self) -> None:
        while True:
            await asyncio.sleep(ROTATION_SECONDS)
            if (self.store.outdated or len(self._keys) > 1) and not self._is_recent(self._kept):
                try:
                    await self.rotate()
                except (StoreError, OSError) as error:
                    log.warning("the key of Secrets is not replaced: %s", error)

    async def rotate(self) -> int:
        """Encrypt all Secrets with a new key and erase the old one; return how many. Raises StoreError, OSError."""
        async with self._rotating:
            # Both are on the disk before anything is encrypted with the new one.
            await self._use(new_key() | self._keys)
            count = await self._finish()
            await self._erase_kept()
            return count

    async def _use(self, keys: Keys) -> None:
        await asyncio.to_thread(write_erasing, self._config, configuration_of(keys))
        self._keys = keys
        self.store.cipher = ValueCipher(keys)

    async def _erase_kept(self) -> None:
        if self._kept.exists():
            await asyncio.to_thread(erase, self._kept)

    @staticmethod
    def _is_recent(path: Path) -> bool:
        return path.exists() and time.time() - path.stat().st_ctime < KEPT_SECONDS

    async def _finish(self) -> int:
        count = await self.store.reencrypt()
        current = dict([next(iter(self._keys.items()))])
        await self._use(current)
        log.info("%d Secrets are encrypted with the key %s", count, next(iter(current)))
        return count

    async def answer(
        self, _body: bytes, _headers: Mapping[str, str], user: User | None
    ) -> tuple[int, str, bytes]:
        """Tell an administrator which keys there are."""
        return refusal(user) or _json({"keys": list(self._keys), "encrypted": 0})

    async def answer_rotation(
        self, _body: bytes, _headers: Mapping[str, str], user: User | None
    ) -> tuple[int, str, bytes]:
        """Replace the key for an administrator."""
        if refused := refusal(user):
            return refused
        try:
            count = await self.rotate()
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error
        return _json({"keys": list(self._keys), "encrypted": count})


def refusal(user: User | None) -> tuple[int, str, bytes] | None:
    """Return the answer to who is no administrator, None to who is."""
    if user is not None and MASTERS in user.groups:
        return None
    error = Forbidden("this is about every Secret: only system:masters may do it")
    return error.code, "application/json", msgspec.json.encode(error.tree())


def _json(tree: object) -> tuple[int, str, bytes]:
    return 200, "application/json", msgspec.json.encode(tree)

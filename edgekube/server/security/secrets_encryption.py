"""Manage and rotate the keys that encrypt Secrets at rest.

The keys are stored in the server's directory, in an EncryptionConfiguration that only root can read.

Old values of updated or deleted Secrets can stay on a disk for a long time. They become unreadable once the
key is rotated and the old key is overwritten. The key is rotated by `edgekube admin secrets-encrypt
rotate-keys`, and automatically within an hour after a Secret is updated or deleted.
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

from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import (
    json_response,
)
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.apiserver.store.base import Store, StoreDamaged, StoreError
from edgekube.apiserver.store.encryption import KEY_BYTES, EncryptedStore, ValueCipher
from edgekube.apiserver.store.sqlite.database_file import WAL_SUFFIX, sibling
from edgekube.lib.filesystem.checked import DamagedFile, copy_of, mirror_exists, read_mirrored, write_mirrored
from edgekube.lib.filesystem.files import erase, erase_leftovers
from edgekube.lib.problems import retry_in

log = logging.getLogger(__name__)

ROTATION_SECONDS = 3600.0
"""The minimum time between automatic key rotations. A rotation writes about 2 KB per Secret."""
RESTORE_UNDO_SECONDS = 7 * 86400.0
"""The period during which a restore can be undone.

Automatic key rotation pauses during this time, because the previous state needs its old keys.
"""
Keys = dict[str, bytes]
"""Encryption keys by name. The first key encrypts, and every key can decrypt."""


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
    """Read the keys from an EncryptionConfiguration file.

    Raises:
        StoreError: The file is not an EncryptionConfiguration with aesgcm keys.
    """
    try:
        return decode_configuration(read_mirrored(path, decode_configuration))
    except DamagedFile as error:
        raise StoreError(f"{path}: not an EncryptionConfiguration with aesgcm keys") from error


def decode_configuration(data: bytes) -> Keys:
    """Return the keys in an EncryptionConfiguration. Raise ValueError if it is invalid."""
    try:
        (resource,) = msgspec.json.decode(data, type=_Configuration).resources
        provider = resource.providers[0].aesgcm
    except (msgspec.DecodeError, IndexError) as error:
        raise ValueError(str(error)) from error
    return {key.name: base64.b64decode(key.secret) for key in provider.keys} if provider else {}


def encode_configuration(keys: Mapping[str, bytes]) -> bytes:
    """Encode the keys as the contents of an EncryptionConfiguration file."""
    entries = [_Key(name, base64.b64encode(key).decode()) for name, key in keys.items()]
    providers = [_Providers(aesgcm=_Provider(entries)), _Providers(identity={})]
    resource = _Resource(["secrets"], providers)
    return msgspec.json.format(msgspec.json.encode(_Configuration("apiserver.config.k8s.io/v1", [resource])))


def new_key() -> Keys:
    """Generate a random key for encrypting Secrets. The key's name contains the current time."""
    return {
        f"aesgcmkey-{datetime.now(UTC):%Y%m%dT%H%M%S}-{secrets.token_hex(2)}": secrets.token_bytes(KEY_BYTES)
    }


class SecretsEncryption:
    """The manager of a server's Secret encryption keys.

    Its `store` attribute wraps the original store and encrypts Secrets. Use it instead of the original.
    """

    def __init__(self, store: Store, config: Path, *, pre_restore_state: Path) -> None:
        """Load the keys, or create the first key if there is no configuration yet.

        Args:
            store: The store to wrap.
            config: The path of the EncryptionConfiguration file.
            pre_restore_state: The copy of the store from before the last restore. A key rotation erases it
                together with the old keys.
        """
        self._config = config
        self._pre_restore_state = pre_restore_state
        self._rotating = asyncio.Lock()
        if not mirror_exists(config):
            write_mirrored(config, encode_configuration(new_key()))
        for folder in (config.parent, copy_of(config).parent):
            erase_leftovers(folder)
            # A power cut during a rotation can leave a temporary file that still holds the old key.
            for unfinished in folder.glob(f".{config.name}.*"):
                erase(unfinished)
        self._keys = load_keys(config)
        self.store = EncryptedStore(store, ValueCipher(self._keys), (prefix_of(SECRETS),))

    async def check(self) -> None:
        """Raise StoreDamaged if a key that encrypts the stored Secrets is missing or wrong.

        Without this check, the Secrets would be quarantined, although only the key file is at fault.
        """
        if names := await self.store.find_unusable_keys():
            raise StoreDamaged(
                f"the stored Secrets cannot be decrypted, because the encryption key {', '.join(names)} is "
                f"missing or wrong. Put the original {self._config} back, or restore a snapshot"
            )

    @property
    def keys(self) -> Mapping[str, bytes]:
        """All encryption keys that may have been used for the stored Secrets, by name."""
        return self._keys

    async def run(self) -> None:
        """Finish an interrupted key rotation, and then rotate the key whenever needed until canceled.

        A rotation is needed when old values of Secrets may still be on the disk.
        """
        if len(self._keys) > 1:
            await self._finish_rotation()
        await self._rotate_regularly()

    async def _rotate_regularly(self) -> None:
        while True:
            await asyncio.sleep(ROTATION_SECONDS)
            if (self.store.outdated or len(self._keys) > 1) and not self._is_recent(self._pre_restore_state):
                try:
                    await self.rotate()
                except (StoreError, OSError) as error:
                    log.warning(
                        "could not rotate the encryption key for Secrets: %s",
                        error,
                        extra=retry_in(ROTATION_SECONDS),
                    )

    async def rotate(self) -> int:
        """Re-encrypt all Secrets with a new key, and erase the old key.

        Returns:
            The number of Secrets that were re-encrypted.

        Raises:
            StoreError: The Secrets cannot be rewritten.
            OSError: The key file cannot be written.
        """
        async with self._rotating:
            # Save both the new and the old key before anything is encrypted with the new one.
            await self._save_keys(new_key() | self._keys)
            count = await self._finish_rotation()
            await self._erase_pre_restore_state()
            return count

    async def _save_keys(self, keys: Keys) -> None:
        await asyncio.to_thread(write_mirrored, self._config, encode_configuration(keys), erase=True)
        self._keys = keys
        self.store.cipher = ValueCipher(keys)

    async def _erase_pre_restore_state(self) -> None:
        for file in (self._pre_restore_state, sibling(self._pre_restore_state, WAL_SUFFIX)):
            if file.exists():
                await asyncio.to_thread(erase, file)

    @staticmethod
    def _is_recent(path: Path) -> bool:
        return path.exists() and time.time() - path.stat().st_ctime < RESTORE_UNDO_SECONDS

    async def _finish_rotation(self) -> int:
        """Re-encrypt all Secrets with the current key, and delete the other encryption keys.

        Return the number of Secrets that were re-encrypted.
        """
        count = await self.store.reencrypt()
        current = dict([next(iter(self._keys.items()))])
        await self._save_keys(current)
        log.info("%d Secrets are encrypted with the key %s", count, next(iter(current)))
        return count

    async def handle_status(self, _request: Request) -> Response:
        """Handle a request for the names of the keys that encrypt Secrets."""
        return json_response({"keys": list(self._keys), "encrypted": 0})

    async def handle_rotation(self, _request: Request) -> Response:
        """Handle a request to rotate the key that encrypts Secrets."""
        count = await self.rotate()
        return json_response({"keys": list(self._keys), "encrypted": count})

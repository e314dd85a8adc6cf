"""Reads and writes the backup configuration, which the servers share through a Secret."""

import base64
from contextlib import suppress

import msgspec

from edgekube.api.edge.backups import (
    CONFIGURATION_ENTRY,
    SECRET_FIELDS,
    BackupConfiguration,
    configuration_in,
)
from edgekube.api.errors import NotFound, ServiceUnavailable
from edgekube.api.helpers.pod_references import BACKUP_SECRET
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.aio import Signal
from edgekube.lib.formats.decoding import MalformedData


class BackupError(ServiceUnavailable):
    """An operation on the backups has failed. The message is meant for the administrator."""


class Settings:
    """The backup configuration of the cluster. `changed` is notified when it changes."""

    def __init__(self, client: Client, informers: Informers) -> None:
        self._secrets = informers.of(SECRETS, fields=SECRET_FIELDS)
        self._writer = ObjectWriter(client, self._secrets)
        self.synced = self._secrets.synced
        self.changed = Signal()
        self._secrets.subscribe(lambda _old, _new: self.changed.notify())

    def encoded(self) -> str:
        """Return the stored form of the configuration, or "" if it has no destination."""
        with suppress(BackupError):
            if not self.stored().destination.url:
                return ""
        return self._entry()

    def _entry(self) -> str:
        secret = self._secrets.get(BACKUP_SECRET)
        return secret.data.get(CONFIGURATION_ENTRY, "") if secret else ""

    def current(self) -> BackupConfiguration:
        """Return the result of `stored`. Raise NotFound if it has no destination."""
        if not self.encoded():
            raise NotFound(
                "backups have no destination. To set one, run: edgekube backup configure DESTINATION"
            )
        return self.stored()

    def stored(self) -> BackupConfiguration:
        """Return the cached configuration, or the defaults. Raise BackupError if the Secret is invalid."""
        try:
            return configuration_in(self._secrets.get(BACKUP_SECRET))
        except MalformedData as error:
            raise BackupError(
                f"the Secret {BACKUP_SECRET} is invalid: {error}. "
                "Delete it, and run: edgekube backup configure"
            ) from error

    async def refresh(self) -> None:
        """Update the cache, which may lack a configuration that another server has just saved."""
        await self._writer.get_live(BACKUP_SECRET)

    async def save(self, configuration: BackupConfiguration) -> None:
        """Store a configuration."""
        data = {CONFIGURATION_ENTRY: base64.b64encode(msgspec.json.encode(configuration)).decode()}
        try:
            await self._writer.patch(BACKUP_SECRET, {"data": data})
        except NotFound:
            metadata = meta_v1.ObjectMeta(namespace=BACKUP_SECRET.namespace, name=BACKUP_SECRET.name)
            await self._writer.create(core_v1.Secret(metadata=metadata, data=data))

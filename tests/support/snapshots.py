"""A server's data directory with keys and a store, for tests of snapshots and recovery."""

from contextlib import asynccontextmanager

from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.config.options import ServerOptions
from edgekube.lib.problems import Problems
from edgekube.server.security import credentials
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.snapshots.recovery import recover_files
from edgekube.server.snapshots.restore import pre_restore_file

SECRET = "/registry/core/secrets/a/s"


@asynccontextmanager
async def started_server(paths, problems=None):
    """Prepare the files as a starting server does, and yield its SecretsEncryption."""
    recover_files(paths, problems or Problems())
    credentials.prepare(ServerOptions(), paths)
    store = SqliteStore(paths.store)
    try:
        yield SecretsEncryption(store, paths.encryption_config, pre_restore_state=pre_restore_file(paths))
    finally:
        await store.close()


async def put(store, key, value):
    """Create or replace a value."""
    old = await store.get(key)
    await store.put(key, value, expected=old.revision if old else 0)

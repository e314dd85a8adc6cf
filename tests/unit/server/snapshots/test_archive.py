"""Tests how much memory the server needs to take snapshots and to read the whole store."""

import os
import tracemalloc
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from edgekube.api.edge.backups import SNAPSHOT_MAGIC
from edgekube.apiserver.store.sqlite import SqliteStore, backup
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import Problems
from edgekube.server.backups.destination import Repositories
from edgekube.server.security import credentials
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.snapshots import archive
from edgekube.server.snapshots.archive import Origin, Snapshots, open_snapshot, read_key
from edgekube.server.snapshots.restore import pre_restore_file
from edgekube.server.snapshots.scheduled import ScheduledSnapshots
from edgekube.server.snapshots.succession import SuccessionRecord
from tests.support.waiting import until

VALUE_BYTES = 250_000
VALUE_COUNT = 64
STORE_BYTES = VALUE_BYTES * VALUE_COUNT
ORIGIN = Origin(time="", node="", settings={}, omitted_settings=(), succession=SuccessionRecord())


@contextmanager
def allocating_at_most(limit):
    tracemalloc.start()
    try:
        yield
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak <= limit


@pytest.fixture
def paths(tmp_path):
    paths = ServerPaths(tmp_path)
    credentials.prepare(ServerOptions(), paths)
    return paths


@pytest.fixture
async def snapshots(paths):
    """Return the snapshots of a store in which large Secrets follow many small objects."""
    store = SqliteStore(paths.root / "large.db")
    encryption = SecretsEncryption(store, paths.encryption_config, pre_restore_state=pre_restore_file(paths))
    for number in range(VALUE_COUNT):
        await encryption.store.put(f"/registry/core/configmaps/a/{number}", b"small", expected=0)
        await encryption.store.put(f"/registry/core/secrets/b/{number}", os.urandom(VALUE_BYTES), expected=0)
    yield Snapshots(encryption, paths.backup_key)
    await store.close()


@pytest.mark.parametrize("origin", [None, ORIGIN], ids=["export", "node"])
async def test_snapshot_is_in_memory_only_once(snapshots, paths, origin):
    with allocating_at_most(1.4 * STORE_BYTES):
        data = await snapshots.take(origin)
    content = open_snapshot(data, read_key(paths.backup_key))
    (paths.root / "copy").write_bytes(content.state)
    assert len(backup.read_all(paths.root / "copy").records) == 2 * VALUE_COUNT
    assert (content.origin, content.digest) == (origin, await snapshots.digest())


async def test_snapshot_is_a_messagepack_map_in_one_aes_gcm_message(snapshots, paths):
    sealed = (await snapshots.take()).removeprefix(SNAPSHOT_MAGIC)
    plain = AESGCM(read_key(paths.backup_key)).decrypt(sealed[:12], sealed[12:], b"snapshot")
    assert msgspec.msgpack.decode(plain)["state"].startswith(b"SQLite format 3")


async def test_scheduled_snapshot_is_in_memory_only_once_while_it_is_saved_and_verified(snapshots, paths):
    scheduled = ScheduledSnapshots(snapshots, paths, retention=lambda: 2, problems=Problems())
    with allocating_at_most(1.4 * STORE_BYTES):
        saved = await scheduled.save_if_changed()
        assert await scheduled.save_if_changed() == saved


async def test_digest_and_size_description_read_the_store_in_small_parts(snapshots):
    with allocating_at_most(0.4 * STORE_BYTES):
        await snapshots.digest()
        assert "b, with 16.0 MB" in await snapshots.describe_size()


@pytest.mark.parametrize(("limit", "is_in_memory"), [(STORE_BYTES // 2, False), (2 * STORE_BYTES, True)])
async def test_only_a_small_store_is_copied_to_shared_memory(snapshots, monkeypatch, limit, is_in_memory):
    copies = []
    copy_to = backup.copy_to

    def record_copy(source, path, **options):
        copies.append(path)
        copy_to(source, path, **options)

    monkeypatch.setattr(backup, "copy_to", record_copy)
    monkeypatch.setattr(archive, "SMALL_STORE_BYTES", limit, raising=False)
    await snapshots.take(ORIGIN)
    assert [Path("/dev/shm") in path.parents for path in copies] == [is_in_memory]


async def test_large_snapshot_is_not_in_memory_during_its_upload(snapshots, paths):
    async def restic(*_arguments, stdin):
        await until(lambda: tracemalloc.get_traced_memory()[0] < 0.4 * STORE_BYTES)
        with os.fdopen(stdin, "rb", closefd=False) as file:
            assert archive.read_digest(file, read_key(paths.backup_key)) == await snapshots.digest()
        return b'{"snapshot_id": "a"}'

    repositories = AsyncMock(server=AsyncMock(restic=restic))
    with allocating_at_most(3 * STORE_BYTES):
        await Repositories.back_up_server(repositories, snapshots)
    assert repositories.server.add_record.call_args.args[0].size_bytes > STORE_BYTES

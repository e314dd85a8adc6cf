"""Tests Secret encryption at rest, key rotation, and restoring snapshots on another machine."""

import base64
import json
import stat

import pytest

from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.cli.main import run
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import remove_mirrored, write_mirrored
from edgekube.server.security import credentials
from edgekube.server.security.secrets_encryption import (
    SecretsEncryption,
    encode_configuration,
    load_keys,
    new_key,
)
from edgekube.server.snapshots import restore
from edgekube.server.snapshots.archive import Snapshots
from tests.support.apiserver.api import route_request

SECRET = "/registry/core/secrets/a/s"


def open_encryption(paths):
    credentials.prepare(ServerOptions(), paths)
    store = SqliteStore(paths.store)
    return SecretsEncryption(
        store, paths.encryption_config, pre_restore_state=restore.pre_restore_file(paths)
    )


@pytest.fixture
def paths(tmp_path):
    return ServerPaths(tmp_path / "server")


def on_disk(paths):
    """Return the concatenated contents of all files in the server's directory."""
    return b"".join(path.read_bytes() for path in sorted(paths.root.rglob("*")) if path.is_file())


async def test_disk_has_no_plaintext_secrets_and_no_old_key_after_encryption_key_rotation(paths):
    encryption = open_encryption(paths)
    first = await encryption.store.put(SECRET, b"old-value", expected=0)
    second = await encryption.store.put(SECRET, b"new-value", expected=first.revision)
    assert stat.S_IMODE(paths.encryption_config.stat().st_mode) == 0o600
    (old,) = load_keys(paths.encryption_config).values()
    with paths.encryption_config.open("rb") as blocks:
        assert await encryption.rotate() == 1
        left = blocks.read()
    assert b"-value" not in on_disk(paths)
    assert base64.b64encode(old) not in on_disk(paths) + left
    await encryption.store.delete(SECRET, expected=(await encryption.store.get(SECRET)).revision)
    assert encryption.store.outdated
    assert second.value == b"new-value"
    await encryption.store.close()


async def test_encryption_key_rotation_erases_the_state_before_a_restore_with_its_log(paths):
    encryption = open_encryption(paths)
    for name in ("state.db.before-restore", "state.db.before-restore-wal"):
        (paths.root / name).write_bytes(b"previous state")
    assert b"previous state" in on_disk(paths)
    await encryption.rotate()
    await encryption.store.close()
    assert b"previous state" not in on_disk(paths)


async def test_encryption_key_rotation_interrupted_by_a_crash_is_completed(paths):
    encryption = open_encryption(paths)
    await encryption.store.put(SECRET, b"value", expected=0)
    await encryption.store.close()
    keys = new_key() | load_keys(paths.encryption_config)
    write_mirrored(paths.encryption_config, encode_configuration(keys))
    again = open_encryption(paths)
    assert (await again.store.get(SECRET)).value == b"value"
    await again._finish_rotation()
    assert list(load_keys(paths.encryption_config)) == list(keys)[:1]
    assert (await again.store.get(SECRET)).value == b"value"
    await again.store.close()


async def test_status_lists_the_names_of_the_encryption_keys(paths):
    encryption = open_encryption(paths)
    response = await encryption.handle_status(route_request())
    assert json.loads(response.body)["keys"] == list(encryption.keys)
    await encryption.store.close()


async def test_snapshot_can_be_restored_after_encryption_key_rotation_and_on_another_machine(
    paths, tmp_path, capsys
):
    encryption = open_encryption(paths)
    snapshots = Snapshots(encryption, paths.backup_key)
    await encryption.store.put(SECRET, b"saved-value", expected=0)
    await encryption.store.put("/registry/core/configmaps/a/c", b"plain-value", expected=0)
    data = await snapshots.take()
    assert b"-value" not in data
    (tmp_path / "saved").write_bytes(data)
    (tmp_path / "key").write_bytes(snapshots.key().encode())
    await encryption.rotate()
    await encryption.store.close()

    other = ServerPaths(tmp_path / "other")
    args = ["backup", "restore", str(tmp_path / "saved"), "--data-dir"]
    with pytest.raises(restore.RestoreError, match="--key-file"):
        run([*args, str(other.root)])
    assert not other.store.exists()
    run([*args, str(other.root), "--key-file", str(tmp_path / "key")])
    run([*args, str(paths.root)])
    for server_paths in (paths, other):
        found = open_encryption(server_paths)
        assert (await found.store.get(SECRET)).value == b"saved-value"
        await found._finish_rotation()
        await found.store.close()
        assert len(load_keys(server_paths.encryption_config)) == 1
    run(["backup", "undo", "--data-dir", str(paths.root)])
    back = open_encryption(paths)
    assert (await back.store.get(SECRET)).value == b"saved-value"
    await back.store.close()
    (tmp_path / "key").write_text("00" * 32)
    with pytest.raises(restore.RestoreError, match="another key"):
        run([*args, str(other.root), "--key-file", str(tmp_path / "key")])
    capsys.readouterr()


async def test_invalid_encryption_configuration_raises_store_error(paths):
    paths.root.mkdir()
    paths.encryption_config.write_text("{}")
    with pytest.raises(StoreError, match="not an EncryptionConfiguration"):
        load_keys(paths.encryption_config)


async def test_missing_encryption_keys_are_reported_when_encrypted_secrets_exist(paths):
    encryption = open_encryption(paths)
    await encryption.check()
    await encryption.store.put(SECRET, b"value", expected=0)
    await encryption.store.close()
    remove_mirrored(paths.encryption_config)
    again = open_encryption(paths)
    with pytest.raises(StoreError, match=r"is missing or wrong. Put the original .*encryption-config.json"):
        await again.check()
    await again.store.close()


async def test_snapshot_restore_replaces_the_ca_certificates_and_undo_brings_back_the_previous_cas(
    paths, tmp_path
):
    def start(server_paths):
        found = credentials.prepare(ServerOptions(advertise="192.0.2.1"), server_paths)
        assert pki.is_issued_by(
            (server_paths.tls / "apiserver.crt").read_bytes(), found.authorities.server.certificate
        )
        assert found.node_token.authority == pki.fingerprint(found.authorities.server.certificate)
        return found.authorities, found.service_account_key

    other = ServerPaths(tmp_path / "other")
    source_credentials = start(paths)
    target_credentials = start(other)
    await open_encryption(other).store.close()
    encryption = open_encryption(paths)
    (tmp_path / "saved").write_bytes(await Snapshots(encryption, paths.backup_key).take())
    await encryption.store.close()
    where = f"--data-dir={other.root}"
    run(["backup", "restore", str(tmp_path / "saved"), where, f"--key-file={paths.backup_key}"])
    assert start(other) == source_credentials
    run(["backup", "undo", where])
    assert start(other) == target_credentials


@pytest.mark.parametrize("folder", [".", "copies"])
def test_keys_in_the_temporary_file_of_an_interrupted_rotation_are_erased_at_the_next_start(tmp_path, folder):
    config = tmp_path / "encryption-config.json"
    keys = SecretsEncryption(MemoryStore(), config, pre_restore_state=tmp_path / "previous").keys
    unfinished = tmp_path / folder / ".encryption-config.json.k3x9a_1b"
    unfinished.write_bytes(b"old key")
    with unfinished.open("rb") as blocks:
        restarted = SecretsEncryption(MemoryStore(), config, pre_restore_state=tmp_path / "previous")
        assert blocks.read() == bytes(7)
    assert not unfinished.exists()
    assert restarted.keys == keys


def test_deleted_configuration_does_not_replace_the_keys_in_its_second_copy(tmp_path):
    config = tmp_path / "encryption-config.json"
    keys = SecretsEncryption(MemoryStore(), config, pre_restore_state=tmp_path / "previous").keys
    config.unlink()
    assert SecretsEncryption(MemoryStore(), config, pre_restore_state=tmp_path / "previous").keys == keys

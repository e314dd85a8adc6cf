"""Secrets on the server's disk: encrypted, with keys that are replaced; snapshots that another machine can restore."""

import base64
import json
import stat

import pytest

from edgekube.apiserver.base.user import User
from edgekube.cli.main import run
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.security import credentials
from edgekube.security.secrets_encryption import SecretsEncryption, configuration_of, load_keys, new_key
from edgekube.snapshots import restore
from edgekube.snapshots.archive import Snapshots
from edgekube.store.base import StoreError
from edgekube.store.sqlite import SqliteStore

SECRET = "/registry/core/secrets/a/s"
ADMIN = User("admin", ("system:masters",))


def begin(paths):
    store = SqliteStore(paths.store)
    return SecretsEncryption(store, paths.encryption_config, kept=restore.kept_file(paths))


@pytest.fixture
def paths(tmp_path):
    return ServerPaths(tmp_path / "server")


def on_disk(paths):
    """Everything in the server's directory."""
    return b"".join(path.read_bytes() for path in sorted(paths.root.rglob("*")) if path.is_file())


async def test_the_disk_has_no_value_and_after_a_rotation_no_key_of_old_ones(paths):
    encryption = begin(paths)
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


async def test_a_rotation_that_a_power_cut_ended_is_finished(paths):
    encryption = begin(paths)
    await encryption.store.put(SECRET, b"value", expected=0)
    await encryption.store.close()
    keys = new_key() | load_keys(paths.encryption_config)
    paths.encryption_config.write_bytes(configuration_of(keys))
    again = begin(paths)
    assert (await again.store.get(SECRET)).value == b"value"
    await again._finish()
    assert list(load_keys(paths.encryption_config)) == list(keys)[:1]
    assert (await again.store.get(SECRET)).value == b"value"
    await again.store.close()


async def test_others_than_administrators_neither_see_nor_replace_keys(paths):
    encryption = begin(paths)
    snapshots = Snapshots(encryption, paths.snapshot_key)
    for ask in (encryption.answer, encryption.answer_rotation, snapshots.get, snapshots.get_key):
        for user in (None, User("joe", ("system:authenticated",))):
            assert (await ask(b"", {}, user))[0] == 403
    code, _, body = await encryption.answer(b"", {}, ADMIN)
    assert (code, json.loads(body)["keys"]) == (200, list(encryption.keys))
    await encryption.store.close()


async def test_a_snapshot_outlives_keys_and_machines(paths, tmp_path, capsys):
    encryption = begin(paths)
    snapshots = Snapshots(encryption, paths.snapshot_key)
    await encryption.store.put(SECRET, b"saved-value", expected=0)
    await encryption.store.put("/registry/core/configmaps/a/c", b"plain-value", expected=0)
    _, _, data = await snapshots.get(b"", {}, ADMIN)
    assert b"-value" not in data
    (tmp_path / "saved").write_bytes(data)
    (tmp_path / "key").write_bytes((await snapshots.get_key(b"", {}, ADMIN))[2])
    await encryption.rotate()
    await encryption.store.close()

    other = ServerPaths(tmp_path / "other")
    words = ["snapshot", "restore", str(tmp_path / "saved"), "--data-dir"]
    with pytest.raises(restore.RestoreError, match="--key-file"):
        run([*words, str(other.root)])
    assert not other.store.exists()
    run([*words, str(other.root), "--key-file", str(tmp_path / "key")])
    run([*words, str(paths.root)])
    for place in (paths, other):
        found = begin(place)
        assert (await found.store.get(SECRET)).value == b"saved-value"
        await found._finish()
        await found.store.close()
        assert len(load_keys(place.encryption_config)) == 1
    run(["snapshot", "undo", "--data-dir", str(paths.root)])
    back = begin(paths)
    assert (await back.store.get(SECRET)).value == b"saved-value"
    await back.store.close()
    (tmp_path / "key").write_text("00" * 32)
    with pytest.raises(restore.RestoreError, match="another key"):
        run([*words, str(other.root), "--key-file", str(tmp_path / "key")])
    capsys.readouterr()


async def test_a_configuration_that_cannot_be_read_stops_the_server(paths):
    paths.root.mkdir()
    paths.encryption_config.write_text("{}")
    with pytest.raises(StoreError, match="not an EncryptionConfiguration"):
        load_keys(paths.encryption_config)


async def test_a_server_without_its_keys_says_so(paths):
    encryption = begin(paths)
    await encryption.check()
    await encryption.store.put(SECRET, b"value", expected=0)
    await encryption.store.close()
    paths.encryption_config.unlink()
    again = begin(paths)
    with pytest.raises(StoreError, match=r"is not there: put back .*encryption-config.json"):
        await again.check()
    await again.store.close()


async def test_a_snapshot_brings_the_authorities_and_undo_the_former_ones(paths, tmp_path):
    def start(place):
        found = credentials.prepare(ServerOptions(advertise="192.0.2.1"), place)
        assert pki.is_issued_by(
            (place.tls / "apiserver.crt").read_bytes(), found.authorities.server.certificate
        )
        assert found.node_token.authority == pki.fingerprint(found.authorities.server.certificate)
        return found.authorities, found.service_account_key

    other = ServerPaths(tmp_path / "other")
    ours = start(paths)
    theirs = start(other)
    await begin(other).store.close()
    encryption = begin(paths)
    (tmp_path / "saved").write_bytes((await Snapshots(encryption, paths.snapshot_key).get(b"", {}, ADMIN))[2])
    await encryption.store.close()
    where = f"--data-dir={other.root}"
    run(["snapshot", "restore", str(tmp_path / "saved"), where, f"--key-file={paths.snapshot_key}"])
    assert start(other) == ours
    run(["snapshot", "undo", where])
    assert start(other) == theirs

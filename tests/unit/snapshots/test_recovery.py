"""Tests the remedy for a damaged store."""

import shlex

import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.security import credentials
from edgekube.security.secrets_encryption import SecretsEncryption
from edgekube.snapshots.archive import Snapshots
from edgekube.snapshots.recovery import restore_problem
from edgekube.snapshots.restore import pre_restore_file
from edgekube.store.memory import MemoryStore
from tests.support.file_damage import DAMAGES


@pytest.mark.parametrize("damage", DAMAGES)
async def test_remedy_names_the_newest_snapshot_that_verifies(tmp_path, damage):
    paths = ServerPaths(tmp_path / "my data")
    credentials.prepare(ServerOptions(), paths)
    encryption = SecretsEncryption(
        MemoryStore(), paths.encryption_config, pre_restore_state=pre_restore_file(paths)
    )
    paths.snapshots.mkdir()
    files = [
        paths.snapshots / name for name in ("snapshot-10-19700101T000000Z", "snapshot-9-20300101T000000Z")
    ]
    for file in files:
        file.write_bytes(await Snapshots(encryption, paths.snapshot_key).take())
    for file in files:
        command = shlex.split(restore_problem(paths, "the store is damaged").command)
        assert command[3:] == ["restore", str(file), "--data-dir", str(paths.root), "--restart"]
        damage(file)
    problem = restore_problem(paths, "the store is damaged")
    assert "no intact snapshot" in problem.remedy
    assert "--empty" in problem.command

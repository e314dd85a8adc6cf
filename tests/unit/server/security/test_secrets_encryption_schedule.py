"""Tests of the automatic key rotation, which makes deleted Secrets unreadable."""

import asyncio

import pytest

from edgekube.apiserver.store.memory import MemoryStore
from edgekube.server.security.secrets_encryption import SecretsEncryption
from tests.support.snapshots import SECRET, put
from tests.support.tasks import running


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("change", "can_undo", "rotates"),
    [("delete", False, True), ("update", False, True), ("none", False, False), ("delete", True, False)],
)
async def test_key_rotates_after_a_change_unless_a_restore_can_be_undone(tmp_path, change, can_undo, rotates):
    encryption = SecretsEncryption(MemoryStore(), tmp_path / "keys", pre_restore_state=tmp_path / "undo")
    await encryption.rotate()
    old_keys = set(encryption.keys.values())
    record = await encryption.store.put(SECRET, b"old", expected=0)
    if change == "delete":
        await encryption.store.delete(SECRET, expected=record.revision)
    elif change == "update":
        await put(encryption.store, SECRET, b"new")
    if can_undo:
        (tmp_path / "undo").touch()
    async with running(encryption.run()):
        await asyncio.sleep(3601)
    assert old_keys.isdisjoint(encryption.keys.values()) == rotates

"""Tests that a volume's status names only a backup that exists at the destination."""

from unittest.mock import AsyncMock

import pytest

from edgekube.api.errors import Conflict
from edgekube.server.backups.last_backup import confirm_last_backup
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import MemoryDestination, digest, volume
from tests.support.tables import cases

OLD = digest(b"old")
NEW = digest(b"new")


@pytest.fixture
async def disk(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.add_backup(b"old")
    await disk.add_backup(b"new")
    return disk


def writer_of(*statuses):
    return AsyncMock(get_live=AsyncMock(side_effect=[volume(backup=each) for each in statuses]))


@cases(
    "status, deleted, ids",
    {
        "intact": ({"id": NEW}, "nothing", []),
        "older backup pruned": ({"id": NEW}, OLD, []),
        "all removed": ({"id": NEW}, "volumes/pv", [None]),
        "only records deleted": ({"id": NEW}, "records/", [None]),
        "only snapshots deleted": ({"id": NEW}, "snapshots/", [None]),
        "newest deleted": ({"id": NEW}, NEW, [OLD]),
        "restored status names a pruned backup": ({"id": OLD}, OLD, [NEW]),
        "other destination": ({"id": NEW, "destination": "/old"}, NEW, []),
    },
)
async def test_vanished_backup_is_replaced_with_the_newest_remaining_one(disk, status, deleted, ids):
    disk.files = {path: content for path, content in disk.files.items() if deleted not in path}
    await confirm_last_backup(writer := writer_of(status), "pv", repositories=disk.repositories)
    patches = [call.args[1]["status"]["backup"] for call in writer.patch.mock_calls]
    assert [each["id"] for each in patches] == ids
    assert all(bool(each["id"]) == bool(each["time"]) == bool(each["recordedAt"]) for each in patches)


async def test_unmounted_destination_does_not_count_as_empty(disk):
    disk.files.clear()
    with pytest.raises(BackupError, match="is mounted"):
        await confirm_last_backup(writer := writer_of({"id": NEW}), "pv", repositories=disk.repositories)
    writer.patch.assert_not_called()


async def test_backup_that_is_recorded_during_the_check_stays(disk):
    writer = writer_of({"id": "vanished"}, {"id": NEW})
    writer.patch.side_effect = Conflict("changed")
    await confirm_last_backup(writer, "pv", repositories=disk.repositories)
    (call,) = writer.patch.mock_calls
    assert call.args[1]["metadata"]["resourceVersion"]

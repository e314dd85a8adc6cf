"""Tests the check that the last backup of a volume still exists at the destination."""

import time

import pytest
from msgspec.structs import replace

from edgekube.lib.clock import format_time
from edgekube.server.backups.last_backup import is_missing, refuse_while_missing
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import MemoryDestination, digest, volume
from tests.support.tables import cases

OLD = digest(b"old")
NEW = digest(b"new")
LATEST = {"id": NEW, "recordedAt": "2999-01-01T00:00:00Z"}


@pytest.fixture
async def disk(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.add_backup(b"old")
    await disk.add_backup(b"new")
    return disk


@cases(
    "status, deleted, expected",
    {
        "intact": (LATEST, "nothing", False),
        "older backup pruned": (LATEST, OLD, False),
        "all deleted": (LATEST, "volumes/pv", True),
        "only records deleted": (LATEST, "records/", True),
        "only snapshots deleted": (LATEST, "snapshots/", True),
        "newest deleted": (LATEST, NEW, True),
        "restored status names a pruned backup": (
            {"id": OLD, "recordedAt": "1971-01-01T00:00:00Z"},
            OLD,
            False,
        ),
        "other destination": (LATEST | {"destination": "/old"}, NEW, False),
        "no backup yet": ({}, "volumes/pv", False),
    },
)
async def test_last_backup_is_missing_unless_it_or_a_later_one_exists(disk, status, deleted, expected):
    disk.files = {path: content for path, content in disk.files.items() if deleted not in path}
    assert await is_missing(volume(backup=status), disk.repositories) == expected


async def test_older_backup_does_not_count_as_later_after_the_clock_was_set_back(disk, monkeypatch):
    now = time.time() - 86_400
    monkeypatch.setattr("time.time", lambda: now)
    status = {"id": await disk.add_backup(b"newest"), "recordedAt": format_time(now)}
    assert not await is_missing(volume(backup=status), disk.repositories)
    disk.files = {path: content for path, content in disk.files.items() if status["id"] not in path}
    assert await is_missing(volume(backup=status), disk.repositories)


async def test_retained_volume_is_not_checked_because_it_cannot_get_a_new_backup(disk):
    retained = volume(backup=LATEST | {"id": "vanished"}, retention={"since": "2026-03-03T03:01:00Z"})
    assert not await is_missing(retained, disk.repositories)


async def test_volume_without_a_backup_status_misses_nothing_and_is_not_refused(disk):
    new = volume(backupRequest="scheduled-1")
    new = replace(new, status=replace(new.status, backup=None))
    assert not await is_missing(new, disk.repositories)
    await refuse_while_missing(new, disk.repositories)


async def test_unmounted_destination_does_not_count_as_empty(disk):
    disk.files.clear()
    with pytest.raises(BackupError, match="is mounted"):
        await is_missing(volume(backup=LATEST), disk.repositories)

"""Tests the check that the last backup of a volume still exists at the destination."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.api.errors import NotFound
from edgekube.lib.clock import format_time, parse_time
from edgekube.server.backups.last_backup import check, is_missing, watch_missing
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import MemoryDestination, digest, volume
from tests.support.tables import cases
from tests.support.tasks import running

OLD = digest(b"old")
NEW = digest(b"new")
LATEST = {"id": NEW, "recordedAt": "2999-01-01T00:00:00Z"}
VANISHED = LATEST | {"id": "vanished"}
EARLIER = "2026-03-03T03:00:00Z"
NOW = "2026-03-03T04:00:00Z"
MARKED = {"missingSince": EARLIER}


@pytest.fixture
async def disk(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.add_complete_backup(b"old")
    await disk.add_complete_backup(b"new")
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
        "keys not copied yet": (LATEST, "pv/keys/", True),
        "index not copied yet": (LATEST, "index/", True),
        "no backup yet": ({}, "volumes/pv", False),
        "new destination with a complete copy": ({}, "nothing", False),
        "new destination with only the records": ({}, "snapshots/", True),
    },
)
async def test_last_backup_is_missing_unless_it_or_a_later_one_exists(disk, status, deleted, expected):
    disk.files = {path: content for path, content in disk.files.items() if deleted not in path}
    assert await is_missing(volume(backup=status), disk.repositories) == expected


async def test_older_backup_does_not_count_as_later_after_the_clock_was_set_back(disk, monkeypatch):
    now = time.time() - 86_400
    monkeypatch.setattr("time.time", lambda: now)
    status = {"id": await disk.add_complete_backup(b"newest"), "recordedAt": format_time(now)}
    assert not await is_missing(volume(backup=status), disk.repositories)
    disk.files = {path: content for path, content in disk.files.items() if status["id"] not in path}
    assert await is_missing(volume(backup=status), disk.repositories)


async def test_unmounted_destination_does_not_count_as_empty(disk):
    disk.files.clear()
    with pytest.raises(BackupError, match="is mounted"):
        await is_missing(volume(backup=LATEST), disk.repositories)


def recorded(writer):
    return [call.args[1]["status"]["backup"]["missingSince"] for call in writer.patch.mock_calls]


@cases(
    "current, expected, patches",
    {
        "intact": (volume(backup=LATEST), "", []),
        "vanished": (volume(backup=VANISHED), NOW, [NOW]),
        "retained": (volume(backup=VANISHED, retention={"since": EARLIER}), NOW, [NOW]),
        "still missing": (volume(backup=VANISHED | MARKED), EARLIER, []),
        "returned": (volume(backup=LATEST | MARKED), "", [None]),
        "no status": (replace(volume(), status=replace(volume().status, backup=None)), "", []),
    },
)
async def test_status_records_when_a_backup_was_first_missed(disk, monkeypatch, current, expected, patches):
    monkeypatch.setattr("time.time", lambda: parse_time(NOW))
    writer = Mock(patch=AsyncMock(side_effect=NotFound("the volume was deleted in the meantime")))
    assert (await check(current, disk.repositories, writer=writer), recorded(writer)) == (expected, patches)


@pytest.mark.looptime
async def test_only_missing_backups_of_volumes_in_use_are_checked_each_minute(disk):
    volumes = [
        volume(backup=LATEST | MARKED),
        volume(backup=LATEST | MARKED, retention={"since": EARLIER}),
        volume(backup=VANISHED),
        replace(volume(), status=replace(volume().status, backup=None)),
    ]
    files = disk.files
    disk.files = {}
    async with running(watch_missing(volumes, disk.connection, writer=(writer := AsyncMock()))):
        await asyncio.sleep(61)
        assert not recorded(writer), "an outage must not end the problem"
        disk.files = files
        await asyncio.sleep(60)
        assert recorded(writer) == [None]

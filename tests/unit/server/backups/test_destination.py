"""Tests what happens when the settings of backups change, and when a server is recovered."""

import asyncio
import contextlib
import os
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.edge.backups import SNAPSHOT_MAGIC, Destination
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor
from edgekube.server.backups import destination, repository
from edgekube.server.backups.destination import DestinationConnection, key_id
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import CONFIGURATION, KEY, FakeSettings, MemoryDestination
from tests.support.tasks import running


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("change", "starts"),
    [({"schedule": "@hourly"}, 1), ({"key": "other"}, 2), ({"destination": Destination(url="/other")}, 2)],
)
async def test_next_backup_uses_the_current_destination_and_key(monkeypatch, change, starts):
    start = Mock(return_value=contextlib.nullcontext(Mock(raise_on_exit=asyncio.Event().wait)))
    monkeypatch.setattr(destination, "run_rclone", start)
    settings = FakeSettings(CONFIGURATION)
    connection = DestinationConnection(settings)
    async with running(connection.run()):
        for _ in range(2):
            async with connection.open(check=False):
                settings.change(**change)
            await asyncio.sleep(1)
    assert start.call_count == starts


async def test_backup_of_the_server_must_be_encrypted_and_is_readable_after_a_power_cut(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    monkeypatch.setattr(destination, "run_rclone", lambda _destination: contextlib.nullcontext(disk))
    monkeypatch.setattr(repository, "memory_file", contextlib.nullcontext)
    disk.files[f"server/index/{'0' * 64}"] = b"half"
    record = await disk.repositories.back_up_server(
        Mock(take=AsyncMock(return_value=SNAPSHOT_MAGIC), key=lambda: KEY)
    )
    assert disk.log[0] == "rebuild-index --read-all-packs"
    archive = disk.restic.call_args.kwargs["stdin"]
    await disk.add_backup(b"newer", "")

    for command, error, message in (
        ("cat", "wrong password", "^the key does not open"),
        ("dump", "bad pack", "is damaged"),
    ):
        disk.errors = {command: error}
        with pytest.raises(BackupError, match=message):
            await disk.repositories.download_snapshot(record.snapshot)
    assert "rebuild-index --read-all-packs" in disk.log
    disk.restic.side_effect = lambda *_, **_options: Mock(exit_code=0, stdout=archive)
    assert await disk.repositories.download_snapshot(record.snapshot) == SNAPSHOT_MAGIC
    archive = b"SQLite format 3"
    with pytest.raises(BackupError, match="not an encrypted snapshot"):
        await disk.repositories.download_snapshot(record.snapshot)
    assert disk.restic.call_args.kwargs["max_output_bytes"] is None, "a large backup would be truncated"


@pytest.mark.looptime
async def test_outage_of_the_destination_fails_each_backup_but_is_no_problem_of_rclone(monkeypatch):
    monkeypatch.setattr(
        destination, "run_rclone", Mock(side_effect=[BackupError("no route") for _ in range(5)])
    )
    connection = DestinationConnection(FakeSettings(CONFIGURATION))
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(connection.run()):
            for _ in range(5):
                with pytest.raises(BackupError, match="no route"):
                    async with connection.open():
                        pass
                assert not problems.current
                assert not connection.is_available


async def test_each_backup_of_the_server_records_its_own_snapshot(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    server = disk.repositories.server
    names = server.names

    async def sorted_names(folder):
        return sorted(await names(folder))

    # The order of a set is random. The earlier snapshot must come first in every run.
    monkeypatch.setattr(server, "names", sorted_names)
    monkeypatch.setattr(server, "repair_index", AsyncMock())
    earlier = "0" * 64
    disk.files[f"server/snapshots/{earlier}"] = b"earlier"
    record = await disk.repositories.back_up_server(
        Mock(take=AsyncMock(return_value=SNAPSHOT_MAGIC), key=lambda: KEY)
    )
    assert await server.names("snapshots") == [earlier, record.snapshot]


async def test_recovery_reports_an_unmounted_disk_instead_of_missing_backups(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    disk.files.clear()
    monkeypatch.setattr(destination, "run_rclone", lambda _destination: contextlib.nullcontext(disk))
    with pytest.raises(BackupError, match="its disk is mounted"):
        await destination.use_destination(None, KEY, work=destination.Repositories.backups)


async def test_listing_with_a_wrong_key_is_an_error(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.repositories.back_up_server(Mock(take=AsyncMock(return_value=b"state"), key=lambda: KEY))
    disk.errors["cat"] = "wrong password"
    assert len(await disk.repositories.backups()) == 1
    with pytest.raises(BackupError, match="the key does not open"):
        await destination.Repositories(disk, "wrong").backups()


@pytest.mark.parametrize("content", [b"small", b"a large snapshot"])
async def test_restic_receives_the_whole_snapshot(monkeypatch, tmp_path, content):
    disk = MemoryDestination(monkeypatch)
    monkeypatch.setattr(destination, "SMALL_STORE_BYTES", 10)
    monkeypatch.setattr(destination, "disk_folder", lambda: tmp_path)
    received = []

    async def read_input(*command, stdin, **_options):
        received.append(os.read(stdin, 100))
        return await disk.restic(*command)

    monkeypatch.setattr(repository, "run_program", read_input)
    await disk.repositories.back_up_server(Mock(take=AsyncMock(return_value=content), key=lambda: KEY))
    assert received == [content]


async def test_rotated_key_is_on_the_disk_when_its_backup_ends(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.repositories.back_up_server(Mock(take=AsyncMock(return_value=b"state"), key=lambda: "rotated"))
    assert disk.log[-2:] == ["POST wrapped-keys", "sync"]


@pytest.mark.parametrize(("key", "volumes"), [(KEY, [""]), ("rotated", [""]), ("stolen", ["old"])])
async def test_recovery_opens_the_directory_that_belongs_to_its_key(monkeypatch, key, volumes):
    old = MemoryDestination(monkeypatch)
    new = MemoryDestination(monkeypatch)
    await old.add_backup(b"before the theft", "old")
    await new.repositories.back_up_server(Mock(take=AsyncMock(return_value=b"state"), key=lambda: "rotated"))
    name = f"key-{key_id(KEY)}"
    old.files |= {f"{name}/{path}": content for path, content in new.files.items()}
    old.files[f"key-directories/{name}"] = b"0"
    disks = {"/backups": old, f"/backups/{name}": new}
    monkeypatch.setattr(destination, "run_rclone", lambda target: contextlib.nullcontext(disks[target.url]))
    records = await destination.use_destination(
        CONFIGURATION.destination, key, work=destination.Repositories.records
    )
    assert [each.volume for each in records] == volumes


async def test_lost_repository_of_the_server_is_replaced_only_with_the_key_of_the_volumes(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.add_backup(b"good")
    del disk.files[f"server/snapshots/{await disk.add_backup(b'lost', '')}"]
    disk.repositories.server.check_key = AsyncMock(side_effect=repository.ResticFailed("no repository"))
    disk.errors["cat"] = "wrong password"
    with pytest.raises(BackupError, match="does not open the backups of the volume pv"):
        await disk.repositories.prepare()
    assert "init" not in disk.log
    disk.errors.clear()
    await disk.repositories.prepare()
    assert "init" in disk.log


async def test_interrupted_creation_of_the_servers_repository_is_completed(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    await disk.repositories.prepare()
    assert disk.log == ["cat config --no-lock", "key add", "sync"]
    disk.add("server/keys", b"the administrator's key")
    disk.log.clear()
    await disk.repositories.prepare()
    assert disk.log == ["cat config --no-lock"]


async def test_only_a_failure_to_open_marks_the_destination_as_unavailable(monkeypatch):
    disk = MemoryDestination(monkeypatch)
    for files, is_available in ((disk.files, True), ({}, False)):
        disk.files = files
        with pytest.raises(BackupError):
            async with disk.connection.open():
                raise BackupError("bad pack")
        assert disk.connection.is_available is is_available

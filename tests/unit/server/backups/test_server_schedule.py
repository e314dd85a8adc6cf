"""Tests that the server's own backups stay current, and that their failures are reported."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import Destination
from edgekube.lib.problems import Problems
from edgekube.server.backups import key_change
from edgekube.server.backups.administration import Administration
from edgekube.server.backups.destination import Repositories, key_id
from edgekube.server.backups.images import ImageBackup
from edgekube.server.backups.records import Record
from edgekube.server.backups.server_schedule import ServerSchedule, last_complete_backup
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import CONFIGURATION, KEY, NO_IMAGES, MemoryDestination, volume
from tests.support.tables import cases
from tests.support.tasks import running


@pytest.fixture
def disk(monkeypatch):
    return MemoryDestination(monkeypatch)


def schedule_for(disk, problems, key=KEY, *, live_volume=None):
    snapshots = Mock(
        take=AsyncMock(return_value=b"snapshot"),
        key=lambda: key,
        describe_size=AsyncMock(return_value="The largest namespace is big."),
    )
    volumes = AsyncMock(get_live=AsyncMock(return_value=live_volume))
    return ServerSchedule(
        disk.settings,
        disk.connection,
        client=Mock(list=AsyncMock(return_value=Mock(items=[live_volume] if live_volume else []))),
        volumes=volumes,
        images=NO_IMAGES,
        snapshots=snapshots,
        problems=problems,
    )


@pytest.mark.parametrize(("number", "time", "expected"), [(1, 19, 20), (1, 21, None), (2, 21, 20)])
def test_backup_of_the_server_must_include_every_volume_that_has_a_backup(number, time, expected):
    rows = [("", 1, 10), ("", 2, 20), ("old", 1, 5), ("pv", number, time)]
    records = [
        Record(volume=name, number=count, time=at, data_time=at, request="", snapshot="")
        for name, count, at in rows
    ]
    assert last_complete_backup(records) == expected


@pytest.mark.looptime
@pytest.mark.parametrize("command", ["backup", "check"])
async def test_failure_is_reported_until_the_work_has_been_repeated(disk, command):
    earlier = await disk.add_backup(b"earlier", "")
    problems = Problems()
    schedule = schedule_for(disk, problems)
    disk.errors[command] = "disk error"
    schedule.request_backup()
    async with running(schedule.run()):
        await asyncio.sleep(1)
        assert ["disk error" in each.message for each in problems.current] == [True]
        assert not await disk.names("server-verified")
        disk.errors.clear()
        if command == "check":
            schedule.retry()
        await asyncio.sleep(120)
        assert not problems.current
        _, record = await disk.repositories.records()
        assert schedule.last_backup == record.data_time
    assert (record.number, record.snapshot != earlier) == (2, True)


@pytest.mark.looptime
@pytest.mark.parametrize(("age", "number"), [(60, 1), (90_000, 2)])
async def test_backup_is_taken_when_it_is_due(disk, monkeypatch, age, number):
    await disk.add_backup(b"earlier", "")
    now = (await disk.repositories.records())[0].time + age
    monkeypatch.setattr("time.time", lambda: now)
    async with running(schedule_for(disk, Problems()).run()):
        await asyncio.sleep(1)
    assert (await disk.repositories.records())[-1].number == number


@pytest.mark.looptime
async def test_backups_continue_on_request_and_on_schedule(disk, monkeypatch):
    monkeypatch.setattr("time.time", clock := Mock(return_value=1_800_000_000))
    schedule = schedule_for(disk, Problems())
    async with running(schedule.run()):
        await asyncio.sleep(1)
        schedule.request_backup()
        await asyncio.sleep(1)
        assert len(await disk.repositories.records()) == 2
        clock.return_value += 90_000
        await asyncio.sleep(600)
    assert len({each.snapshot for each in await disk.repositories.records()}) == 3


@pytest.mark.looptime
async def test_new_key_gets_a_backup_at_once_and_opens_the_destination(disk):
    await disk.add_backup(b"earlier", "")
    async with running(schedule_for(disk, Problems(), "rotated").run()):
        await asyncio.sleep(1)
    assert (await disk.repositories.records())[-1].number == 2
    assert [await disk.repositories.accepts(key) for key in (KEY, "rotated", "wrong")] == [True, True, False]
    assert not any(KEY.encode() in content for content in disk.files.values())


@pytest.mark.looptime
@pytest.mark.parametrize(("is_directory", "seconds"), [(True, 60), (False, 3700)])
async def test_lost_destination_is_reported_between_backups(disk, monkeypatch, is_directory, seconds):
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda *_: bool(disk.files)))
    problems = Problems()
    schedule = schedule_for(disk, problems)
    async with (
        running(schedule.run()),
        running(schedule.watch_destination() if is_directory else asyncio.Event().wait()),
    ):
        await asyncio.sleep(1)
        disk.log.clear()
        await asyncio.sleep(seconds)
        assert not disk.log and not problems.current
        files, disk.files = disk.files, {}
        await asyncio.sleep(seconds)
        assert ["is mounted" in each.message for each in problems.current] == [True]
        await asyncio.sleep(1000)
        disk.files = files
        await asyncio.sleep(seconds)
        assert not problems.current
        disk.files = {}
        await asyncio.sleep(seconds)
        assert problems.current, "a second outage must also be reported"


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("command", "reason"), [("backup", "ServerBackupFailed"), ("check", "ServerBackupDamaged")]
)
async def test_failure_of_a_manual_request_is_reported_until_it_succeeds(disk, command, reason):
    problems = Problems()
    schedule = schedule_for(disk, problems)
    admin = Administration(
        disk.settings,
        disk.connection,
        volumes=None,
        images=NO_IMAGES,
        snapshots=schedule._snapshots,
        schedule=schedule,
    )
    async with running(schedule.run()):
        await asyncio.sleep(1)
        for error, expected in (("disk error", [reason]), ("", [])):
            disk.errors[command] = error
            with suppress(BackupError):
                await (admin.back_up_server() if command == "backup" else admin.verify(Mock(body=b"{}")))
            await asyncio.sleep(1)
            assert [each.reason for each in problems.current] == expected


@pytest.mark.looptime
@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize(("url", "port"), [("sftp://me@nas/a", 22), ("s3:https://nas/a", 443)])
async def test_remote_destination_is_reported_when_a_connection_or_a_use_fails(
    disk, monkeypatch, url, port, is_used
):
    monkeypatch.setattr(asyncio, "open_connection", connect := AsyncMock(return_value=(Mock(), Mock())))
    disk.settings.current = lambda: replace(CONFIGURATION, destination=Destination(url=url))
    problems = Problems()
    schedule = schedule_for(disk, problems)
    async with running(schedule.run()), running(schedule.watch_destination()):
        await asyncio.sleep(1)
        for files, expected in (({}, ["ServerBackupFailed"]), (disk.files, [])):
            disk.files = files
            if is_used:
                with suppress(BackupError):
                    async with disk.connection.open():
                        pass
            else:
                connect.side_effect = ConnectionRefusedError if expected else None
            await asyncio.sleep(1 if is_used else 60)
            assert [each.reason for each in problems.current] == expected
    connect.assert_called_with("nas", port)


@pytest.mark.looptime
async def test_backups_over_their_size_limit_are_reported_and_kept(disk):
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1000)
    problems = Problems()
    async with running(schedule_for(disk, problems).run()):
        for size, reasons in ((1, []), (1000, ["BackupsOverLimit"]), (1, [])):
            disk.files["volumes/pv/data/pack"] = bytes(size)
            await asyncio.sleep(3700)
            assert [each.reason for each in problems.current] == reasons
            assert "volumes/pv/data/pack" in disk.files


@pytest.mark.looptime
@pytest.mark.parametrize(("size", "count"), [(1, 4), (200, 1)])
async def test_frequent_backups_are_pruned_before_they_fill_the_destination(disk, size, count):
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1000)
    schedule = schedule_for(disk, Problems())
    async with running(schedule.run()):
        await asyncio.sleep(60)
        for content in (b"a", b"b", b"c"):
            await disk.add_backup(content * size, "")
        schedule.retry()
        await asyncio.sleep(60)
    assert len(await disk.repositories.records()) == count


@pytest.mark.looptime
async def test_scheduled_backups_pause_at_the_size_limit_and_then_resume(disk):
    await disk.add_backup(b"earlier", "")
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1000)
    schedule = schedule_for(disk, Problems())
    schedule.request_backup()
    disk.files["volumes/pv/data/pack"] = bytes(1000)
    async with running(schedule.run()):
        for number in (1, 2):
            await asyncio.sleep(3700)
            assert (await disk.repositories.records())[-1].number == number
            disk.files["volumes/pv/data/pack"] = b""


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("server", "other", "is_paused"), [(70_000, 0, False), (80_000, 0, True), (1, 90_000, False)]
)
async def test_backups_of_the_server_pause_before_they_take_a_reserve(disk, server, other, is_paused):
    await disk.add_backup(b"first", claim_namespace="shop")
    await disk.add_backup(b"earlier", "", size_bytes=5000)
    disk.files |= {"server/data/pack": bytes(server), "volumes/other/data/pack": bytes(other)}
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=100_000)
    problems = Problems()
    schedule = schedule_for(disk, problems)
    schedule.request_backup()
    async with running(schedule.run()):
        await asyncio.sleep(60)
        expected = ["BackupsOverLimit"] * is_paused + ["ServerBackupsLarge"] * (server > 25_000)
        assert [each.reason for each in problems.current] == expected
        assert all("namespace is big" in each.message for each in problems.current)
    assert (await disk.repositories.server.records())[-1].number == (1 if is_paused else 2)


@pytest.mark.looptime
async def test_backups_after_changes_do_not_displace_the_last_scheduled_one(disk, monkeypatch):
    monkeypatch.setattr("time.time", clock := Mock(return_value=1_800_000_000))
    schedule = schedule_for(disk, Problems())
    async with running(schedule.run()):
        for seconds in (0, 90_000, 60, 60):
            clock.return_value += seconds
            schedule.request_backup()
            await asyncio.sleep(1)
    await disk.repositories.server.maintain(CONFIGURATION.retention)
    assert [each.number for each in await disk.repositories.records()] == [2, 4]


@pytest.mark.looptime
async def test_backup_that_waits_for_two_namespaces_names_them(monkeypatch):
    async def hang(*_arguments, **_options):
        await asyncio.Event().wait()

    problems = Problems()
    monkeypatch.setattr("edgekube.lib.fair_queue.current_problems", lambda: problems)
    monkeypatch.setattr("edgekube.server.backups.repository.run_program", hang)
    monkeypatch.setattr("edgekube.server.backups.repository.background_command", lambda *_: ())
    repositories = Repositories(Mock(names=AsyncMock(return_value=())), KEY)
    jobs = [repositories.of("pv1", namespace="a"), repositories.of("pv2", namespace="b"), repositories.server]
    async with running(*(each.check_key() for each in jobs)):
        await asyncio.sleep(700)
        assert not problems.current
        await asyncio.sleep(60)
        assert [each.message for each in problems.current] == ["the server waits for a/pv1 and b/pv2."]


@pytest.mark.looptime
async def test_revoked_key_gets_no_backup_even_if_a_restore_has_brought_it_back(disk):
    marker = f"revoked-keys/{key_id(KEY)}"
    disk.files[marker] = b""
    problems = Problems()
    async with running(schedule_for(disk, problems).run()):
        await asyncio.sleep(1)
        assert ["backup new-key" in each.message for each in problems.current] == [True]
        assert not await disk.repositories.records()
        del disk.files[marker]
        await asyncio.sleep(120)
        assert await disk.repositories.records()


@pytest.mark.looptime
@cases(
    "earlier, age",
    {"no backup of the server": ([], 0), "new volume": ([""], 60), "due": (["pv", ""], 90_000)},
)
async def test_backup_of_a_volume_does_not_count_as_one_of_the_server(disk, monkeypatch, earlier, age):
    monkeypatch.setattr("time.time", clock := Mock(return_value=1_800_000_000))
    for name in earlier:
        await disk.add_backup(b"earlier", name)
    clock.return_value += age
    await disk.add_backup(b"recent")
    async with running(schedule_for(disk, Problems()).run()):
        await asyncio.sleep(1)
    assert (await disk.repositories.server.records())[-1].time == clock()


@pytest.mark.looptime
@pytest.mark.parametrize("command", ["backup", "check"])
async def test_images_count_as_backed_up_only_while_the_schedule_succeeds(disk, command):
    stored = frozenset({("shop", "digest")})
    disk.repositories.images.store = AsyncMock(return_value=ImageBackup(stored=stored))
    schedule = schedule_for(disk, Problems())
    async with running(schedule.run()):
        for error, expected in (("", stored), ("disk error", set()), ("", stored)):
            disk.errors[command] = error
            await disk.repositories.forget_verification()
            schedule.request_backup()
            await asyncio.sleep(1)
            assert schedule.stored_images == expected
    assert (schedule.stored_images, schedule.last_backup) == (set(), 0)


@pytest.mark.looptime
async def test_former_leader_reports_no_problems(disk):
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1)
    disk.errors["check"] = "bad pack"
    problems = Problems()
    async with running(schedule_for(disk, problems).run()):
        await asyncio.sleep(1)
        assert {each.reason for each in problems.current} == {"BackupsOverLimit", "ServerBackupDamaged"}
    assert not problems.current


@pytest.mark.looptime
async def test_key_change_is_reported_and_saved_once(disk, monkeypatch):
    moved = replace(CONFIGURATION, destination=Destination(url="/backups/new"))
    monkeypatch.setattr(key_change, "move_backups", lambda *_, key: asyncio.sleep(10, moved))
    disk.settings.save.side_effect = lambda saved: disk.settings.configure_mock(current=lambda: saved)
    disk.files["revoked-keys/stolen"] = b""
    problems = Problems()
    async with running(schedule_for(disk, problems, "rotated").run()):
        await asyncio.sleep(1)
        assert ["paused" in each.message for each in problems.current] == [True]
        await asyncio.sleep(30)  # The connection still leads to the old directory.
    disk.settings.save.assert_awaited_once_with(moved)


@pytest.mark.looptime
async def test_verification_replaces_a_time_from_a_wrong_clock_and_ignores_other_files(disk, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 1_800_000_000)
    disk.files |= {"server-verified/4000000000": b"", "server-verified/.DS_Store": b""}
    async with running(schedule_for(disk, Problems()).run()):
        await asyncio.sleep(1)
    assert set(await disk.names("server-verified")) == {"1800000000", ".DS_Store"}


@pytest.mark.looptime
async def test_warning_about_large_backups_delays_no_backup_and_ends_with_its_cause(disk, monkeypatch):
    monkeypatch.setattr("time.time", clock := Mock(return_value=1_800_000_000))
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1000)
    await disk.add_backup(b"first")
    disk.files["server/data/pack"] = bytes(300)
    problems = Problems()
    async with running(schedule_for(disk, problems).run()):
        await asyncio.sleep(1)
        assert [each.reason for each in problems.current] == ["ServerBackupsLarge"]
        clock.return_value += 90_000
        await asyncio.sleep(600)
        assert (await disk.repositories.server.records())[-1].number == 2
        del disk.files["server/data/pack"]
        await asyncio.sleep(3700)
        assert not problems.current


def files_of_volume(disk):
    return {path for path in disk.files if "pv" in path.split("/")}


async def interrupt_removal(disk, monkeypatch, *, deleted_files):
    """Start to delete two backups with two packs, and stop after some files."""
    for content in (b"first", b"second"):
        disk.add("volumes/pv/data", content)
        await disk.add_backup(content)
    delete = disk.delete

    async def delete_until_interrupted(path, **options):
        if sum(each.startswith("DELETE") for each in disk.log) == deleted_files:
            raise BackupError("interrupted")
        await delete(path, **options)

    with monkeypatch.context() as patched:
        patched.setattr(disk, "delete", delete_until_interrupted)
        with pytest.raises(BackupError, match="interrupted"):
            await disk.repositories.of("pv").delete()


@pytest.mark.looptime
@pytest.mark.parametrize("deleted_files", range(7))
async def test_interrupted_removal_leaves_intact_backups_or_is_finished(disk, monkeypatch, deleted_files):
    await interrupt_removal(disk, monkeypatch, deleted_files=deleted_files)
    repository = disk.repositories.of("pv")
    listed = await repository.records()
    async with running(schedule_for(disk, Problems()).run()):
        await asyncio.sleep(1)
    assert await repository.records() == listed
    if listed:
        assert (await repository.verify(), len(await repository.names("data"))) == ("", 2)
        await repository.delete()
    assert not files_of_volume(disk)


@pytest.mark.looptime
async def test_interrupted_removal_is_not_finished_while_its_volume_can_get_a_backup(disk, monkeypatch):
    await interrupt_removal(disk, monkeypatch, deleted_files=3)
    for live_volume, has_data in ((volume(), True), (None, False)):
        async with running(schedule_for(disk, Problems(), live_volume=live_volume).run()):
            await asyncio.sleep(1)
        assert bool(await disk.names("volumes/pv/data")) == has_data


@pytest.mark.looptime
async def test_removal_that_cannot_be_finished_is_reported_and_masks_nothing(disk, monkeypatch):
    async def delete_unless_immutable(path, **options):
        if path.startswith("volumes/pv/"):
            raise BackupError("permission denied")
        await delete(path, **options)

    await interrupt_removal(disk, monkeypatch, deleted_files=3)
    disk.files |= {"deletions/second.deletion": b"", "volumes/second/config": b""}
    disk.settings.current = lambda: replace(CONFIGURATION, max_size_bytes=1)
    disk.errors["check"] = "bad pack"
    delete = disk.delete
    monkeypatch.setattr(disk, "delete", delete_unless_immutable)
    problems = Problems()
    async with running(schedule_for(disk, problems).run()):
        await asyncio.sleep(1)
        messages = {each.reason: each.message for each in problems.current}
        assert set(messages) == {"BackupRemovalStuck", "BackupsOverLimit", "ServerBackupDamaged"}
        assert "permission denied" in messages["BackupRemovalStuck"]
        assert "volumes/second/config" not in disk.files
        monkeypatch.setattr(disk, "delete", delete)
        await asyncio.sleep(3700)
        assert not (problems.has("BackupRemovalStuck") or files_of_volume(disk))


@pytest.mark.looptime
async def test_later_failure_does_not_hide_damage(disk):
    disk.errors["check"] = "bad pack"
    disk.repositories.images.store = AsyncMock(side_effect=BackupError("disk full"))
    problems = Problems()
    async with running(schedule_for(disk, problems).run()):
        await asyncio.sleep(1)
        assert {each.reason for each in problems.current} == {"ServerBackupDamaged", "ServerBackupFailed"}


async def test_foreign_file_is_not_taken_for_the_marker_of_a_removal(disk):
    foreign = {"deletions/notes": b"", "volumes/notes/config": b"", "deletions/My Notes.deletion": b""}
    disk.files |= foreign | {"deletions/pv.deletion": b""}
    await disk.repositories.finish_deletions(AsyncMock(return_value=None))
    assert foreign.keys() <= disk.files.keys()
    assert "deletions/pv.deletion" not in disk.files


async def test_removal_is_durable_before_its_marker_is_deleted(disk):
    await disk.add_backup(b"first")
    await disk.repositories.delete("pv")
    assert disk.log[-2:] == ["sync", "DELETE deletions"]


@pytest.mark.looptime
async def test_removal_that_another_server_has_left_is_finished_within_an_hour(disk):
    async with running(schedule_for(disk, Problems()).run()):
        await asyncio.sleep(1)
        disk.files |= {"deletions/pv.deletion": b"", "volumes/pv/config": b""}
        await asyncio.sleep(3700)
    assert not files_of_volume(disk)


@pytest.mark.looptime
async def test_schedule_does_not_compete_with_a_running_removal(disk, monkeypatch):
    async def delete_slowly(path, **options):
        await asyncio.sleep(1)
        assert options or path in disk.files
        await delete(path, **options)

    await disk.add_backup(b"first")
    delete = disk.delete
    monkeypatch.setattr(disk, "delete", delete_slowly)
    removal = asyncio.create_task(disk.repositories.delete("pv"))
    await asyncio.sleep(1.5)
    await disk.repositories.finish_deletions(AsyncMock(return_value=None))
    await removal
    assert not files_of_volume(disk)


@pytest.mark.looptime
@pytest.mark.parametrize("is_running", [False, True])
async def test_vanished_backup_of_a_volume_is_noticed_at_the_start_and_every_hour(disk, is_running):
    status = {"id": await disk.add_complete_backup(b"first")}
    schedule = schedule_for(disk, Problems(), live_volume=volume(backup=status))
    async with running(schedule.run()):
        if is_running:
            await asyncio.sleep(1)
        schedule._volumes.patch.assert_not_called()
        for path in list(files_of_volume(disk)):
            del disk.files[path]
        await asyncio.sleep(3700 if is_running else 1)
    (call,) = schedule._volumes.patch.mock_calls
    assert list(call.args[1]["status"]["backup"]) == ["missingSince"]


@pytest.mark.looptime
async def test_failed_check_of_a_last_backup_is_reported_and_delays_no_backup(disk, monkeypatch):
    problems = Problems()
    check = AsyncMock(side_effect=BackupError("permission denied"), return_value=False)
    monkeypatch.setattr("edgekube.server.backups.last_backup.is_missing", check)
    async with running(schedule_for(disk, problems, live_volume=volume()).run()):
        await asyncio.sleep(1)
        assert [each.reason for each in problems.current] == ["BackupsUnconfirmed"]
        assert await disk.repositories.server.records()
        check.side_effect = None
        await asyncio.sleep(3700)
        assert not problems.current


@pytest.mark.looptime
async def test_outage_during_a_cleanup_is_no_stuck_removal(disk):
    async def lose_destination(_find_volume):
        disk.files.clear()
        raise BackupError("the connection was lost")

    problems = Problems()
    disk.repositories.finish_deletions = lose_destination
    async with running(schedule_for(disk, problems).run()):
        await asyncio.sleep(1)
        assert [each.reason for each in problems.current] == ["ServerBackupFailed"]


@pytest.mark.looptime
async def test_outage_during_the_check_of_last_backups_is_reported_once(disk, monkeypatch):
    async def lose_destination(*_arguments):
        disk.files.clear()
        raise BackupError("the connection was lost")

    monkeypatch.setattr("edgekube.server.backups.last_backup.is_missing", lose_destination)
    problems = Problems()
    async with running(schedule_for(disk, problems, live_volume=volume()).run()):
        await asyncio.sleep(1)
        assert [each.reason for each in problems.current] == ["ServerBackupFailed"]

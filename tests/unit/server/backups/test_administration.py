"""Tests that an administrator's mistake neither deletes backups nor makes them unreadable."""

import contextlib
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.errors import BadRequest, Conflict, NotFound
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.routes import Audience
from edgekube.server.backups import administration
from edgekube.server.backups.destination import key_id
from edgekube.server.backups.images import ImageBackup
from edgekube.server.backups.service import BackupService
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import CONFIGURATION, KEY, NO_IMAGES, MemoryDestination, volume
from tests.support.tables import cases

DESTINATION = {"url": "/backups"}


@pytest.fixture
def disk(monkeypatch):
    return MemoryDestination(monkeypatch)


@pytest.fixture
def volumes():
    return AsyncMock(get_live=AsyncMock(return_value=None))


@pytest.fixture
def admin(disk, volumes, monkeypatch):
    monkeypatch.setattr(administration, "run_rclone", lambda _destination: contextlib.nullcontext(disk))
    return administration.Administration(
        disk.settings,
        disk.connection,
        volumes=volumes,
        images=NO_IMAGES,
        snapshots=Mock(key=lambda: "rotated", take=AsyncMock(return_value=b"state")),
        schedule=Mock(),
    )


def request(**body):
    return Request(method="POST", path="/", user=None, body=msgspec.json.encode(body))


def test_only_administrators_can_use_the_routes():
    service = BackupService(
        Mock(), Mock(), scheme=None, images=NO_IMAGES, snapshots=None, paths=None, problems=None
    )
    assert {route.allow for route in service.routes()} == {Audience.ADMINISTRATORS}


@cases(
    "name, live, error",
    {
        "server": ("", None, BadRequest),
        "path": ("../server", None, BadRequest),
        "existing volume": ("pv", volume(), Conflict),
        "typo": ("vp", None, NotFound),
    },
)
async def test_only_the_backups_of_a_deleted_volume_can_be_deleted(admin, disk, volumes, name, live, error):
    await disk.add_backup(b"good")
    volumes.get_live.return_value = live
    with pytest.raises(error):
        await admin.delete(request(volume=name))
    assert not disk.log
    volumes.get_live.return_value = volume(placements=[])
    await admin.delete(request(volume="pv"))
    assert not await disk.repositories.records()


@pytest.mark.parametrize("owner", ["", "pv"])
async def test_key_that_does_not_open_the_existing_backups_is_refused(admin, disk, owner):
    await disk.add_backup(b"good", owner)
    before = dict(disk.files)
    disk.errors["cat"] = "wrong password"
    with pytest.raises(BackupError, match="the key does not open"):
        await admin.configure(request(destination=DESTINATION))
    assert (disk.files, disk.settings.save.called) == (before, False)
    disk.errors.clear()
    await admin.configure(request(destination=DESTINATION))
    assert disk.settings.save.call_args.args[0].key == KEY, "existing backups must keep their key"
    disk.errors["cat"] = "no repository"
    disk.files.clear()
    await admin.configure(request(destination=DESTINATION))
    assert "init" in disk.log
    assert disk.settings.save.call_args.args[0].key == "rotated", "an empty destination gets the current key"


@pytest.mark.parametrize("key", ["x" * 19, f"{KEY}\n{KEY}", f"{KEY} "])
async def test_key_that_is_weak_or_that_restic_would_shorten_is_refused(admin, key):
    with pytest.raises(BadRequest, match="key must be one line"):
        await admin.configure(request(destination=DESTINATION, key=key))
    await admin.configure(request(destination=DESTINATION, key="x" * 20))


async def test_destination_must_be_writable(admin, disk):
    disk.write = AsyncMock(side_effect=BackupError("read-only"))
    with pytest.raises(BackupError, match="read-only"):
        await admin.configure(request(destination=DESTINATION))


async def test_damage_is_recorded_unless_a_running_prune_may_explain_it(admin, disk, volumes):
    await disk.add_backup(b"good")
    disk.errors["check"] = "bad pack"
    volumes.get_live.return_value = volume(backup={"isInMaintenance": True})
    with pytest.raises(Conflict):
        await admin.verify(request(volume="pv"))
    volumes.get_live.return_value = volume()
    assert "bad pack" in (await admin.verify(request(volume="pv"))).error
    assert "bad pack" in volumes.patch.call_args.args[1]["status"]["backup"]["damage"]


@pytest.mark.parametrize("name", ["", "pv"])
async def test_pruning_requires_intact_backups_and_keeps_the_newest(admin, disk, name):
    backups = [await disk.add_backup(each, name) for each in (b"old", b"kept", b"newest")]
    selection = request(volume=name, backups=backups[::2])
    disk.errors["check"] = "bad pack"
    with pytest.raises(BackupError, match="bad pack"):
        await admin.delete(selection)
    assert len(await disk.repositories.records()) == 3
    disk.errors.clear()
    await admin.delete(selection)
    assert [each.snapshot for each in await disk.repositories.records()] == backups[1:]


async def test_backups_of_an_existing_volume_are_pruned_only_behind_closed_gateways(admin, disk, volumes):
    volumes.get_live.return_value = volume()
    with pytest.raises(Conflict, match="in progress"):
        await admin.delete(request(volume="pv", backups=["old"]))
    volumes.get_live.return_value = volume(backupRequest="")
    await admin.delete(request(volume="pv", backups=["old"]))
    assert volumes.patch.call_args.args[1]["status"]["backup"] == {
        "isInMaintenance": True,
        "discard": ("old",),
    }
    assert not disk.log


@cases(
    "busy",
    {
        "maintenance": {"backup": {"isInMaintenance": True}},
        "restore": {"source": {"type": "Backup"}},
        "requested restore": {"request": {"id": "r", "action": "Restore"}},
    },
)
@pytest.mark.looptime
async def test_backups_are_not_pruned_while_they_are_in_use(admin, volumes, busy):
    volumes.get_live.return_value = volume(backupRequest="", **busy)
    with pytest.raises(Conflict, match="in progress"):
        await admin.delete(request(volume="pv", backups=["old"]))
    volumes.patch.assert_not_called()
    volumes.get_live.return_value = volume(backupRequest="")
    await admin.delete(request(volume="pv", backups=["old"]))


@pytest.mark.looptime
@cases(
    "end, error, message",
    {
        "damage": (volume(backup={"damage": "bad pack"}), BackupError, "bad pack"),
        "deleted volume": (None, Conflict, "was removed"),
    },
)
async def test_pruning_waits_for_the_leader_and_reports_its_failure(admin, volumes, end, error, message):
    volumes.get_live.side_effect = [volume(backupRequest=""), volume(backup={"isInMaintenance": True}), end]
    with pytest.raises(error, match=message):
        await admin.delete(request(volume="pv", backups=["old"]))


async def test_schedule_that_is_never_due_is_refused(admin):
    with pytest.raises(BadRequest, match="date that does not exist"):
        await admin.configure(request(destination=DESTINATION, schedule="0 3 30 2 *"))
    await admin.configure(request(destination=DESTINATION, schedule="0 3 28 2 *"))


async def test_turning_backups_off_removes_the_key_and_needs_no_destination(admin, disk):
    await admin.configure(request(destination={"url": ""}, key=KEY))
    assert (disk.settings.save.call_args.args[0].key, disk.log) == ("", [])


@pytest.mark.parametrize(("has_keys", "message"), [(False, "disk is mounted"), (True, "restic cat failed")])
async def test_change_of_the_schedule_creates_no_repository(admin, disk, has_keys, message):
    change = replace(request(destination=DESTINATION, schedule="0 9 * * *"), query={"inUse": "true"})
    await admin.configure(change)
    disk.errors["cat"] = "no repository"
    if not has_keys:
        disk.files.clear()
    with pytest.raises(BackupError, match=message):
        await admin.configure(change)
    assert ("init" in disk.log, disk.settings.save.call_count) == (False, 1)


async def test_other_destination_is_not_opened_with_the_stored_key(admin, disk):
    await disk.add_backup(b"good")
    disk.url = "/other"
    assert (await admin.configure(request(destination={"url": "/other"}))).key == "rotated"


async def test_configuration_selects_the_directory_of_a_replaced_key(admin, disk, monkeypatch):
    name = f"key-{key_id('rotated')}"
    disk.files[f"key-directories/{name}"] = b"0"
    disks = {"/backups": disk, f"/backups/{name}": MemoryDestination(monkeypatch)}
    monkeypatch.setattr(
        administration, "run_rclone", lambda target: contextlib.nullcontext(disks[target.url])
    )
    assert (await admin.configure(request(destination=DESTINATION))).destination.url == f"/backups/{name}"


async def test_revoked_key_gets_no_manual_backup(admin, disk):
    await admin.back_up_server()
    await admin.revoke_key()
    (saved,) = disk.settings.save.call_args.args
    assert saved == replace(CONFIGURATION, revoked_key=key_id("rotated"))
    disk.settings.current = lambda: saved
    with pytest.raises(BackupError, match="paused"):
        await admin.back_up_server()
    assert len(await disk.repositories.records()) == 1


async def test_manual_backup_fails_if_its_images_do_not_fit(admin, disk):
    await admin.back_up_server()
    disk.repositories.images.store = AsyncMock(return_value=ImageBackup(refusal="no room for app:1"))
    with pytest.raises(BackupError, match="no room for app:1"):
        await admin.back_up_server()


@pytest.mark.parametrize(("size_limit", "error"), [("", None), ("Exhausted", "killed")])
async def test_verification_does_not_cancel_the_pruning_at_the_size_limit(admin, volumes, size_limit, error):
    volumes.get_live.return_value = volume(backup={"sizeLimit": size_limit, "maintenanceError": "killed"})
    await admin.verify(request(volume="pv"))
    assert volumes.patch.call_args.args[1]["status"]["backup"]["maintenanceError"] == error


@pytest.mark.parametrize(("name", "damage"), [("", "bad chunk"), ("pv", "")])
async def test_damaged_images_count_only_for_the_backups_of_the_server(admin, disk, name, damage):
    disk.repositories.images.verify = AsyncMock(return_value="bad chunk")
    assert (await admin.verify(request(volume=name))).error == damage


async def test_backups_of_the_server_are_pruned_only_if_their_images_are_intact(admin, disk):
    backups = [await disk.add_backup(each, "") for each in (b"old", b"newest")]
    disk.repositories.images.verify = AsyncMock(side_effect=["bad chunk", ""])
    with pytest.raises(BackupError, match="bad chunk"):
        await admin.delete(request(backups=backups[:1]))
    assert len(await disk.repositories.records()) == 2
    await admin.delete(request(backups=backups[:1]))
    assert len(await disk.repositories.records()) == 1


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_retained_volume_has_no_last_backup_after_the_removal(admin, disk, volumes, is_interrupted):
    backup = {"id": await disk.add_backup(b"first"), "damage": "bad pack"}
    volumes.get_live.return_value = volume(retention={"since": "2026-03-03T03:01:00Z"}, backup=backup)
    if is_interrupted:
        disk.sync = AsyncMock(side_effect=[None, BackupError("interrupted")])
    with pytest.raises(BackupError, match="interrupted") if is_interrupted else contextlib.nullcontext():
        await admin.delete(request(volume="pv"))
    assert volumes.patch.call_args.args[1]["status"]["backup"] == dict.fromkeys(
        ("id", "time", "recordedAt", "missingSince", "damage")
    )


async def test_configuration_causes_a_check_of_the_last_backups(admin):
    await admin.configure(request(destination=DESTINATION))
    assert admin._schedule.retry.call_count == 1


@pytest.mark.parametrize("exists", [False, True])
async def test_backups_without_a_status_are_removed_and_the_schedule_checks_for_leftovers(
    admin, disk, volumes, exists
):
    await disk.add_backup(b"first")
    retained = volume(retention={"since": "2026-03-03T03:01:00Z"})
    without_backup = msgspec.structs.replace(retained, status=type(retained.status)())
    volumes.get_live.return_value = without_backup if exists else None
    await admin.delete(request(volume="pv"))
    assert not await disk.repositories.records()
    volumes.patch.assert_not_called()
    admin._schedule.retry.assert_called_once()

"""Tests that an administrator's mistake neither deletes backups nor makes them unreadable."""

import contextlib
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.api.errors import BadRequest, Conflict, NotFound
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.routes import Audience
from edgekube.server.backups import administration
from edgekube.server.backups.service import BackupService
from edgekube.server.backups.settings import BackupError
from tests.support.memory_backups import KEY, NO_IMAGES, MemoryDestination, volume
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
        snapshots=Mock(key=lambda: "rotated"),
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

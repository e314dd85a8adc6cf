"""Tests the change of a stolen key with real restic and rclone."""

import pytest

from edgekube.api.edge.backups import CONFIGURATION_PATH, KEY_PATH, Destination, gateway_path
from edgekube.server.backups import key_change
from edgekube.server.backups.destination import Repositories, use_destination
from edgekube.server.backups.settings import BackupError
from edgekube.server.security.server_files import BACKUP_KEY, write_file
from tests.support.backups import KEY, restic
from tests.support.waiting import until

NEW_KEY = "cd" * 32


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_old_secrets_open_no_later_backup_and_earlier_backups_stay_restorable(server, monkeypatch):
    async def moved():
        configuration = await server.call("GET", CONFIGURATION_PATH)
        return configuration["key"] == NEW_KEY and configuration

    async def interrupt_once(*_arguments):
        monkeypatch.setattr(key_change, "save_retention", save_retention)
        raise BackupError("interrupted")

    save_retention = key_change.save_retention
    monkeypatch.setattr(key_change, "save_retention", interrupt_once)
    monkeypatch.setattr("edgekube.server.backups.server_schedule.FIRST_RETRY_SECONDS", 0.5)
    await server.configure()
    await server.create_volume()
    await server.back_up(b"earlier")
    damaged = await server.back_up(b"damaged")
    old = server.destination / "volumes/pvc-1"
    (old / "snapshots" / damaged).write_text("damaged")
    stolen = (await server.open_for_backup())["password"]

    await server.call("DELETE", KEY_PATH)
    code, body = await server.request("POST", gateway_path("pvc-1") + "open-for-backup", user="node1")
    assert (code, "paused" in body["message"]) == (403, True)
    write_file(server.folder / "server1", BACKUP_KEY, NEW_KEY.encode())
    configuration = await until(moved, seconds=240, interval=0.2)
    assert configuration["uncopiedBackups"] == 1
    assert await server.restore() == b"earlier"
    later = await server.back_up(b"later")

    url = configuration["destination"]["url"]
    master = ("cat", "masterkey", "--no-lock")
    assert await restic(f"{url}/volumes/pvc-1", NEW_KEY, *master) != await restic(old, stolen, *master)
    for secret in (KEY, stolen):
        with pytest.raises(AssertionError, match="wrong password"):
            await restic(f"{url}/volumes/pvc-1", secret, *master)
    assert (await server.configure(key=""))["destination"]["url"] == url

    # A restore of the server brings back the old configuration in the same way.
    await server.configure()
    assert (await until(moved, seconds=240, interval=0.2))["destination"]["url"] == url
    found = await use_destination(
        Destination(url=str(server.destination)), NEW_KEY, work=Repositories.backups
    )
    assert [(each.claim_name, each.id == later) for each in found if each.volume] == [
        ("db", False),
        ("db", True),
    ]

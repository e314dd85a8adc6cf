"""Tests the configuration of backups and the reports of failures on real servers."""

import hashlib
import io
import os
import subprocess
import sys

import psutil
import pytest

from edgekube.api.edge.backups import (
    BACKUPS_PATH,
    CONFIGURATION_PATH,
    DELETE_PATH,
    IN_USE,
    SERVER_BACKUP_PATH,
    gateway_path,
)
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.lib.process.programs import run_program
from edgekube.server.backups import destination
from edgekube.server.backups.repository import Repository
from edgekube.server.backups.settings import BackupError
from tests.support.backups import KEY, restic
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)


async def test_server_refuses_an_invalid_configuration(server):
    for change, message in (
        ({"key": "short"}, "key must be one line of at least 20"),
        ({"schedule": "daily"}, "schedule must be a cron schedule"),
        ({"verifySchedule": "0 0 30 2 *"}, "verifySchedule names a date that does not exist"),
        ({"retention": {"last": 0}}, "retention.last"),
        ({"destination": {"url": "ftp://host/path"}}, "destination.url must be"),
        ({"destination": {"url": "sftp://pi@host:port/path"}}, "destination.url must be"),
        ({"destination": {"url": "sftp://pi@host/path", "sshKey": "key"}}, "destination.hostKeys"),
        ({"destination": {"url": f"{server.folder}/absent"}}, "the server has no directory"),
    ):
        _, status = await server.request("PUT", CONFIGURATION_PATH, json=server.configuration(**change))
        assert message in status["message"]
    assert await server.call("GET", CONFIGURATION_PATH) == {}


@pytest.mark.extended
async def test_remedy_for_a_lost_directory_lets_backups_continue(server):
    await server.configure()
    server.destination.rename(server.folder / "lost")
    for cause in ("has no directory", "holds no backups"):
        # A change of the schedule tests the destination as a backup does.
        _, status = await server.request(
            "PUT", f"{CONFIGURATION_PATH}?{IN_USE}=true", json=server.configuration()
        )
        assert cause in status["message"]
        assert "edgekube backup configure" in status["message"]
        server.destination.mkdir(exist_ok=True)
    await server.configure()
    taken = await server.call("POST", SERVER_BACKUP_PATH, json={})
    assert not taken.get("error")
    assert any(not each.get("path") for each in taken["items"])


@pytest.mark.extended
async def test_master_key_opens_the_repository_after_an_interrupted_configuration(server, monkeypatch):
    run_restic = Repository.restic

    async def stop_after_init(repository, *arguments, **options):
        if arguments == ("key", "add"):
            raise BackupError("interrupted")
        return await run_restic(repository, *arguments, **options)

    monkeypatch.setattr(Repository, "restic", stop_after_init)
    _, status = await server.request("PUT", CONFIGURATION_PATH, json=server.configuration())
    assert "interrupted" in status["message"]
    monkeypatch.setattr(Repository, "restic", run_restic)
    await server.configure()
    await restic(server.destination / "server", KEY, "cat", "config", "--no-lock")


@pytest.mark.extended
def test_server_without_backups_imports_only_the_entry_point():
    code = "import sys, edgekube.server.app.main; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    loaded = {name for name in modules if name.startswith("edgekube.server.backups.")}
    assert loaded == {"edgekube.server.backups.service", "edgekube.server.backups.settings"}


@pytest.mark.extended
async def test_wrong_key_is_refused_and_backups_outlive_their_volume(server, monkeypatch):
    monkeypatch.setattr(destination, "IDLE_SECONDS", 1.0)
    earlier_children = set(psutil.Process().children())
    key = (await server.configure(key=""))["key"]
    await server.create_volume()
    backup = await server.back_up(b"good")
    await server.call("POST", SERVER_BACKUP_PATH)
    _, status = await server.request("PUT", CONFIGURATION_PATH, json=server.configuration())
    assert "the key does not open the backups" in status["message"]
    assert (await server.configure(key=""))["key"] == key
    assert await server.restore() == b"good"

    await server.call("PUT", CONFIGURATION_PATH, json={})
    await server.volume(lambda volume: volume.status.backup is None)
    await server.configure(key="")
    assert (
        "still exists" in (await server.request("POST", DELETE_PATH, json={"volume": "pvc-1"}))[1]["message"]
    )
    await server.server.plane.manager.delete(LOCAL_VOLUMES, Key("", "pvc-1"))
    assert (await server.call("GET", BACKUPS_PATH))["items"][-1]["id"] == backup
    await server.call("POST", DELETE_PATH, json={"volume": "pvc-1"})
    assert not any(path.is_file() for path in server.destination.glob("**/pvc-1/**/*"))
    await until(lambda: set(psutil.Process().children()) <= earlier_children, seconds=120, interval=0.2)


@pytest.mark.extended
async def test_unmounted_disk_is_reported_and_its_mount_point_stays_empty(server):
    def problems():
        return [each for each in server.server.plane.problems.current if each.reason == "ServerBackupFailed"]

    await server.configure(schedule="@every 20s")
    await until(lambda: any(server.destination.glob("server-verified/*")), seconds=120, interval=0.05)
    disk = server.destination.rename(server.folder / "disk")
    server.destination.mkdir()
    await server.create_volume()
    await server.volume(lambda volume: volume.spec.backup_request)
    _, status = await server.request("POST", gateway_path("pvc-1") + "open-for-backup", user="node1")
    assert "that its disk is mounted" in status["message"]
    assert (await server.report(state="Failed", message=status["message"])).error == status["message"]
    await until(problems, seconds=120, interval=0.2)

    disk.rename(server.destination)  # This fails unless the mount point is empty.
    await server.call("POST", SERVER_BACKUP_PATH)
    await until(lambda: not problems(), seconds=120, interval=0.2)


@pytest.fixture
def small_disk(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("mounting a file system requires root")
    disk = tmp_path / "small"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro,size=16m", "tmpfs", disk], check=True)
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.extended
async def test_read_only_and_full_disks_are_named_and_the_last_backup_stays_intact(small_disk, server):
    configuration = server.configuration(destination={"url": str(small_disk)})
    _, status = await server.request("PUT", CONFIGURATION_PATH, json=configuration)
    assert "add the directory to ReadWritePaths" in status["message"]
    await run_program("mount", "-o", "remount,rw", str(small_disk))
    await server.configure(**configuration)
    await server.create_volume()
    await server.back_up(b"good")

    await server.open_for_backup()
    large = bytes(20 << 20)
    path = f"{gateway_path('pvc-1')}data/{hashlib.sha256(large).hexdigest()}"
    _, status = await server.request("POST", path, user="node1", data=io.BytesIO(large))
    assert "no space left on device" in status["message"]
    assert await server.restore() == b"good"

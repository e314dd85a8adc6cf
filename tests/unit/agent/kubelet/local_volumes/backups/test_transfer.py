"""Tests that only complete and consistent data is backed up or restored. restic is simulated."""

import asyncio
import contextlib
import time
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.local_volumes import sandbox
from edgekube.agent.kubelet.local_volumes.backups import service, transfer
from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError
from edgekube.agent.kubelet.local_volumes.backups.relay import Relay
from edgekube.agent.kubelet.local_volumes.backups.restic import ResticFailed
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import VolumeSource
from edgekube.lib.filesystem.beneath import Found
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.disk_images import FakeDiskImages
from tests.support.kubelet.standby import Handle, running
from tests.support.tables import cases

REPOSITORY = Mock(access=Mock(backup="parent"), clock_offset=0)


class Node(Handle):
    """A volume with a restic. `runs` describes what happens during each run of restic."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.directory.mkdir()
        self.file = self.directory / "rows"
        self.relay = Relay(None)
        self.relay.commit = AsyncMock(return_value="snapshot")
        self.runs = []
        self.obstacle = ""
        self.commands = []
        self.images = FakeDiskImages(folder / "images")
        self.reports = asyncio.Queue()
        self.report_backup = self.reports.put_nowait
        self.open_repository = AsyncMock(return_value=REPOSITORY)
        self.service = service.BackupService(
            self.open_repository,
            snapshotter=Snapshotter(self.images, Freezer(folder)),
            budget_obstacle=lambda: self.obstacle,
        )
        self.open_restic = Mock(return_value=contextlib.nullcontext(self))
        monkeypatch.setattr(transfer, "open_restic", self.open_restic)
        monkeypatch.setattr(service, "BUDGET_POLL_SECONDS", 0.005)

    async def back_up(self, *runs, handle=None):
        self.runs = list(runs)
        async with running(self.service.follow_requests(handle or self)), asyncio.timeout(60):
            while (report := await self.reports.get()).state == "Running":
                pass
        return report

    async def run(self, *arguments):
        event = self.runs.pop(0)
        self.commands.append(arguments)
        self.files_read = {each.name for each in self.open_restic.call_args.args[1].iterdir()}
        if event == "fails":
            raise ResticFailed("restic failed")
        if event == "write":
            self.file.write_text("x" * len(self.commands))
        if event == "spends the budget":
            self.obstacle = "spent"
            await asyncio.Event().wait()
        return "unreadable" if event == "skips a file" else ""


@pytest.fixture
def node(tmp_path, monkeypatch):
    record_disk_operations(monkeypatch)
    return Node(tmp_path, monkeypatch)


@cases("runs", {"no change": ["quiet"], "damaged parent": ["fails", "quiet"]})
async def test_idle_directory_is_backed_up_without_a_snapshot(node, runs):
    report = await node.back_up(*runs)
    assert (report.state, report.id) == ("Succeeded", "snapshot")
    node.open_restic.assert_called_once_with(REPOSITORY, node.directory, is_writable=False)


async def test_volumes_of_a_pod_are_backed_up_from_snapshots_of_one_moment(node, tmp_path, monkeypatch):
    log = Handle(tmp_path, "log")
    for each in (node, log):
        each.protect(node.images)
    node.siblings = lambda: [log]
    (log.directory / "early").touch()
    assert (await node.back_up("write")).state == "Succeeded"

    (log.directory / "late").touch()
    monkeypatch.setattr(REPOSITORY, "clock_offset", 600)
    log.report_backup = node.report_backup
    assert (await node.back_up("quiet", handle=log)).state == "Succeeded"
    assert (node.files_read, node.commands[1]) == ({"early"}, node.commands[0])
    assert not list(tmp_path.glob("images/*/snapshots/*"))


async def test_backup_waits_for_the_conversion(node):
    node.is_converting = True
    assert (await node.back_up()).state == "Waiting"


@cases(
    "runs, message",
    {
        "restic fails": (["fails", "fails"], "restic failed"),
        "unreadable file": (["skips a file"], "cannot read all files"),
        "plain directory changes": (["write"], "changed during the backup"),
    },
)
async def test_incomplete_or_inconsistent_snapshot_is_not_uploaded(node, runs, message):
    report = await node.back_up(*runs)
    assert (report.state, node.relay.commit.called) == ("Failed", False)
    assert message in report.message


@pytest.mark.parametrize("runs", [0, 1])
async def test_volume_that_has_lost_its_data_is_not_backed_up(node, runs):
    async def verify():
        if len(node.commands) == runs:
            raise VolumeError("missing")

    node.verify = verify
    assert ((await node.back_up("quiet")).message, node.relay.commit.called) == ("missing", False)


async def test_spent_budget_stops_a_backup_and_postpones_the_next_one(node):
    for _ in range(2):
        report = await node.back_up("spends the budget")
        assert (report.state, report.message, node.open_restic.call_count) == ("Waiting", "spent", 1)
    node.obstacle = ""
    assert (await node.back_up("quiet")).state == "Succeeded"


async def test_hanging_backup_fails_at_its_time_limit(node, monkeypatch):
    monkeypatch.setattr(service, "BACKUP_LIMIT_HOURS", 0)
    node.verify = asyncio.Event().wait
    assert "did not finish within" in (await node.back_up()).message


@pytest.mark.parametrize("event", ["fails", "skips a file"])
async def test_incomplete_restore_is_not_used(node, tmp_path, event):
    node.runs = [event, "quiet"]
    with pytest.raises(BackupError, match="cannot restore"):
        await node.service.restore(node, tmp_path)
    assert await node.service.restore(node, tmp_path) == tmp_path / "data"


@pytest.mark.parametrize(("source", "opened"), [("", "data"), ("other", "other")])
async def test_restore_reads_the_backups_of_the_volume_that_its_source_names(node, tmp_path, source, opened):
    node.runs = ["quiet"]
    node.update(source=VolumeSource(type="Backup", volume=source))
    await node.service.restore(node, tmp_path)
    node.open_repository.assert_called_once_with(opened, purpose="open-for-restore")


@pytest.mark.parametrize("is_link", [False, True])
async def test_restored_root_must_be_a_real_directory(node, tmp_path, is_link):
    node.runs = ["quiet"]
    host = node.directory.rename(tmp_path / "host")
    if is_link:
        node.directory.symlink_to(host)
    with pytest.raises(BackupError, match="does not contain the directory"):
        await node.service.restore(node, tmp_path)


async def test_device_files_are_removed_from_restored_data(node, tmp_path, monkeypatch):
    def walk(root):
        # Only root can create a real device file.
        for name, device in (("file", 0), ("device", 259)):
            (root / name).touch()
            yield Found(None, root / name, Mock(st_rdev=device))

    monkeypatch.setattr(sandbox, "walk_beneath", walk)
    node.runs = ["quiet"]
    assert [each.name for each in (await node.service.restore(node, tmp_path)).iterdir()] == ["file"]


async def test_backup_waits_for_the_conversion_of_another_volume_of_the_pod(node, tmp_path):
    log = Handle(tmp_path, "log")
    node.siblings = lambda: [log]
    log.is_converting = True
    assert "into a disk image" in (await node.back_up("quiet")).message
    log.is_converting = False
    assert (await node.back_up("quiet")).state == "Succeeded"


async def test_postponed_backup_continues_with_the_same_moment(node):
    node.protect(node.images)
    (node.directory / "early").touch()
    assert (await node.back_up("spends the budget")).state == "Waiting"
    (node.directory / "late").touch()
    node.obstacle = ""
    assert ((await node.back_up("quiet")).state, node.files_read) == ("Succeeded", {"early"})


async def test_backup_is_dated_with_the_clock_of_the_server(node, monkeypatch):
    monkeypatch.setattr(transfer, "time", Mock(wraps=time, monotonic=lambda: 60))
    monkeypatch.setattr(REPOSITORY, "clock_offset", 3600)
    assert (await node.back_up("quiet")).time == "1970-01-01T01:01:00Z"
    assert "--time=1970-01-01 01:01:00" in node.commands[0]


async def test_restic_may_write_to_restore_a_backup_but_not_to_measure_it(node, tmp_path):
    node.runs = ["quiet"]
    node.size_of = AsyncMock(return_value=5)
    await node.service.measure(node)
    await node.service.restore(node, tmp_path)
    assert [call.kwargs["is_writable"] for call in node.open_restic.call_args_list] == [False, True]

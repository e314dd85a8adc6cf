"""Tests when a node takes a backup, and what it reports."""

import asyncio
import contextlib

import psutil
import pytest

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.local_volumes.backups.gateway import Refused, ServerUnreachable
from edgekube.agent.kubelet.local_volumes.backups.service import BackupService
from edgekube.host.runtime.cgroups import ROOT
from edgekube.lib.aio import cancel_and_wait
from tests.support.kubelet.standby import Handle
from tests.support.waiting import until


class Primary(Handle):
    """A volume whose server always responds with `response`, which is a repository or an error."""

    def __init__(self, folder, response):
        super().__init__(folder)
        self.directory.mkdir()
        self.update(backup_request="first")
        self.response = response
        self.obstacle = ""
        self.reports = []

    def report_backup(self, attempt):
        self.reports.append(attempt and (attempt.request, attempt.state, attempt.message))

    async def open_repository(self, _volume, *, purpose):
        if isinstance(self.response, Exception):
            raise self.response
        return self.response

    @contextlib.asynccontextmanager
    async def running(self):
        service = BackupService(
            self.open_repository, freezer=Freezer(ROOT), budget_obstacle=lambda: self.obstacle
        )
        task = asyncio.create_task(service.follow_requests(self))
        try:
            yield self
        finally:
            await cancel_and_wait(task)

    async def until_reported(self, *report):
        await until(lambda: report in self.reports, seconds=300)


def is_restic_running():
    with contextlib.suppress(psutil.NoSuchProcess):
        return any(each.name() == "restic" for each in psutil.Process().children())
    return False


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ServerUnreachable("down"), "Waiting"),
        (Refused(409, "busy"), "Waiting"),
        (Refused(503, "full"), "Failed"),
    ],
)
async def test_each_request_is_answered_with_the_servers_reason(tmp_path, error, state):
    async with Primary(tmp_path, error).running() as primary:
        await primary.until_reported("first", state, str(error))
        primary.update(backup_request="second")
        await primary.until_reported("second", state, str(error))


async def test_request_that_has_ended_does_not_wait_for_the_budget(tmp_path):
    async with Primary(tmp_path, Refused(410, "ended")).running() as primary:
        primary.obstacle = "spent"
        await until(lambda: primary.reports)
        assert primary.reports == [None]


@pytest.mark.root
@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_spent_budget_stops_a_running_backup_until_it_is_renewed(tmp_path, storage):
    primary = Primary(tmp_path, storage.repository())
    with (primary.directory / "endless").open("wb") as file:
        file.truncate(1 << 40)
    async with primary.running():
        await until(is_restic_running, seconds=300)
        primary.obstacle = "spent"
        await primary.until_reported("first", "Waiting", "spent")
        assert not is_restic_running()
        assert storage.snapshots() == []
        (primary.directory / "endless").unlink()
        primary.obstacle = ""
        await primary.until_reported("first", "Succeeded", "")
    assert len(storage.snapshots()) == 1

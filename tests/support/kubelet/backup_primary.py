"""A node that holds a volume and takes its backups."""

import asyncio
import contextlib

from edgekube.agent.kubelet.local_volumes.backups.service import BackupService
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.supervisor import Component, supervise
from tests.support.kubelet.standby import Handle
from tests.support.waiting import until


class Primary(Handle):
    """A volume whose server always responds with `response`, which is a repository or an error."""

    def __init__(self, folder, response, name="data"):
        super().__init__(folder, name)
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
        service = BackupService(self.open_repository, snapshotter=None, budget_obstacle=lambda: self.obstacle)
        task = asyncio.create_task(supervise(Component("back-up", lambda: service.follow_requests(self))))
        try:
            yield self
        finally:
            await cancel_and_wait(task)

    async def until_reported(self, *report):
        await until(lambda: report in self.reports, seconds=300)

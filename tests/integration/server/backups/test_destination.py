"""Tests what happens to a running restic when the settings of backups change."""

import asyncio

import pytest

from edgekube.api.edge.backups import BackupConfiguration, Destination
from edgekube.server.backups import repository
from edgekube.server.backups.destination import DestinationConnection
from edgekube.server.backups.settings import BackupError
from tests.support.backups import KEY
from tests.support.memory_backups import FakeSettings
from tests.support.tasks import running


@pytest.mark.extended
async def test_only_a_new_destination_or_key_interrupts_restic(tmp_path, monkeypatch):
    # This command stands in for a restic that keeps retrying.
    command = ["sh", "-c", "exec sleep 1000"]
    monkeypatch.setattr(repository, "background_command", lambda *_arguments: command)
    monkeypatch.setattr(repository, "DESTINATION_CHECK_SECONDS", 0.05)
    settings = FakeSettings(BackupConfiguration(destination=Destination(url=str(tmp_path)), key=KEY))
    connection = DestinationConnection(settings)
    async with running(connection.run()), connection.open(check=False) as repositories:
        restic = asyncio.create_task(repositories.server.restic("init"))
        settings.change(schedule="@hourly")
        for _ in range(3):
            assert await repositories.records() == []
        assert not restic.done()
        settings.change(key=KEY.upper())
        with pytest.raises(BackupError, match="cannot use the backup destination"):
            await restic
        async with connection.open(check=False) as restarted:
            assert await restarted.records() == []

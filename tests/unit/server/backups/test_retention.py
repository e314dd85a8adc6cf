"""Tests that the settings of a restored server delete no backup that later settings have kept."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.api.edge.backups import Retention
from edgekube.server.backups import administration
from tests.support.memory_backups import CONFIGURATION, ONLY_THE_LAST, MemoryDestination


@pytest.mark.parametrize("name", ["pv", ""])
async def test_only_the_owner_can_shorten_the_retention(monkeypatch, name):
    disk = MemoryDestination(monkeypatch)
    disk.check_writable = AsyncMock()
    monkeypatch.setattr(administration, "run_rclone", lambda _destination: nullcontext(disk))
    admin = administration.Administration(
        disk.settings, disk.connection, volumes=None, snapshots=None, images=None, schedule=Mock()
    )
    for content in (b"1", b"2", b"3"):
        await disk.add_backup(content, name)
    for configured, count in ((Retention(), 3), (ONLY_THE_LAST, 1)):
        configuration = msgspec.structs.replace(CONFIGURATION, retention=configured)
        await admin.configure(Mock(body=msgspec.json.encode(configuration), query={}))
        await disk.repositories.of(name).maintain(ONLY_THE_LAST)
        assert len(await disk.repositories.records()) == count

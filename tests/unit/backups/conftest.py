"""Provides a real server that runs in the test process."""

import pytest

from tests.support.backups import backup_servers


@pytest.fixture
async def server(tmp_path, monkeypatch):
    async with backup_servers(tmp_path, monkeypatch) as start:
        yield await start()

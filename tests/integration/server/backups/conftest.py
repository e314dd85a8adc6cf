"""Provides a real server that runs in the test process."""

import pytest

from tests.support.backups import backup_server


@pytest.fixture
async def server(tmp_path, monkeypatch):
    async with backup_server(tmp_path, monkeypatch) as running:
        yield running

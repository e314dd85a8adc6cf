"""Provides a real server that runs in the test process."""

import pytest

from tests.support.pushed_images import server_starter


@pytest.fixture
async def server(tmp_path, monkeypatch):
    async with server_starter(tmp_path, monkeypatch) as start:
        yield await start()

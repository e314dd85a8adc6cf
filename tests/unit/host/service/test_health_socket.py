"""Tests the socket through which `edgekube status` reaches a running process."""

import asyncio
import shutil

from edgekube.host.service import health_socket
from edgekube.host.service.health_socket import HealthFiles, HealthPublisher
from edgekube.lib.problems import Problems
from tests.support.waiting import until


async def test_socket_returns_after_its_directory_was_deleted(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(health_socket, "SOCKET_CHECK_SECONDS", 0.01)
    files = HealthFiles("agent", folder=tmp_path_factory.mktemp("health"))
    publisher = HealthPublisher(files, Problems())

    async def delete_directory():
        for _ in range(2):
            shutil.rmtree(files.folder)
            assert files.query(run_checks=False) is None
            await until(files.socket_file.exists, "the socket returns")
            assert await asyncio.to_thread(files.query, run_checks=False) is not None

    with publisher.publishing():
        await publisher.monitor(delete_directory())
    assert not files.socket_file.exists()

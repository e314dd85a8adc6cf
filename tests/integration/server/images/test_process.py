"""Tests that Debian's docker-registry runs only while it is needed."""

import asyncio

import psutil
import pytest

from edgekube.api.errors import ServiceUnavailable
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.process.helper_users import REGISTRY_USER
from edgekube.server.images import process
from edgekube.server.images.process import RegistryProcess
from tests.support.waiting import until


def registries():
    return [child for child in psutil.Process().children() if child.name() == "docker-registry"]


@pytest.fixture
async def registry(tmp_path):
    # The path of the socket is longer than the 108 bytes that connect(2) accepts.
    registry = RegistryProcess(tmp_path / ("long" * 30), idle_seconds=0.05)
    task = asyncio.create_task(registry.run())
    yield registry
    await cancel_and_wait(task)


async def test_registry_starts_for_a_request_and_stops_when_idle(registry):
    assert not registries()
    for _ in range(2):
        async with registry.request("GET", "/v2/") as response:
            assert response.status == 200
            (running,) = registries()
            assert not REGISTRY_USER.is_available or running.uids().effective == 65527
        await until(lambda running=running: not running.is_running())


async def test_request_fails_with_the_output_of_a_registry_that_cannot_start(registry, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(process, "CONFIGURATION", "version: 0.1\nstorage:\n  absent: {}\n")
        with pytest.raises(ServiceUnavailable, match="cannot run docker-registry: it exited with code"):
            async with registry.request("GET", "/v2/"):
                pass
    async with registry.request("GET", "/v2/") as response:
        assert response.status == 200

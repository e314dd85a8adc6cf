"""Tests that the log of a Docker container is complete even if its copier fails."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from edgekube.host.runtime.docker.logs import LogCopiers
from edgekube.host.runtime.docker.translate import LOG_PATH
from edgekube.lib.problems import Problems
from tests.support.loops import BreakableSupervisor
from tests.support.waiting import until


@pytest.mark.parametrize("crash", [False, True])
async def test_copier_is_restarted_and_neither_loses_nor_repeats_a_line(tmp_path, monkeypatch, crash):
    monkeypatch.setattr("edgekube.lib.supervisor.FIRST_DELAY_SECONDS", 0.001)
    path = tmp_path / "0.log"
    path.touch()
    lines = [b"2026-01-01T00:00:01.000000000Z first\n"]
    exited = asyncio.Event()

    async def stream(*_request, **_options):
        yield b"".join(lines)
        await exited.wait()

    container = {"Id": "c1", "Name": "/web", "Config": {"Tty": True, "Labels": {LOG_PATH: str(path)}}}
    copiers = LogCopiers(SimpleNamespace(stream=stream))
    supervisor = BreakableSupervisor(Problems())
    async with AsyncExitStack() as stack:
        stack.enter_context(supervisor.supervising())
        stack.push_async_callback(copiers.close)
        await copiers.sync_log(container | {"State": {"Running": True}})
        await until(path.read_text)
        lines.append(b"2026-01-01T00:00:02.000000000Z second\n")
        await supervisor.break_loop("docker-log/web", crash=crash, seconds=10)
        await until(lambda: "second" in path.read_text())
        lines.append(b"2026-01-01T00:00:03.000000000Z last\n")
        exited.set()
        await copiers.sync_log(container | {"State": {"Running": False, "Status": "exited"}})
    assert [line.split()[-1] for line in path.read_text().splitlines()] == ["first", "second", "last"]

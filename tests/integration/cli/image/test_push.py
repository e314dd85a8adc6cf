"""Tests how `edgekube image push` waits for the copies of an image, with a real server."""

import asyncio

import pytest

from edgekube.cli import main
from edgekube.client.errors import Unreachable
from edgekube.host.runtime.image_archive import write_archive
from tests.support.pushed_images import server_starter
from tests.support.server_outages import clock, outage

__all__ = ["clock", "outage"]

RECORDED = r"POST .*/pushedimages$"
"""The last request of an upload. Its dry run has a query."""


@pytest.fixture
async def push(tmp_path, monkeypatch):
    archive = tmp_path / "app.tar"
    write_archive(archive, "app:1", files={"data": b"1"})
    async with server_starter(tmp_path, monkeypatch) as start:
        server = await start()
        monkeypatch.setenv("KUBECONFIG", str(server.plane.paths.kubeconfig))
        words = ["image", "push", str(archive), "--timeout=1m", f"--server={server.url}"]
        yield lambda: asyncio.to_thread(main.run, words)


async def test_push_keeps_waiting_while_the_server_restarts(push, outage):
    outage.begin(requests=3, after=RECORDED)
    assert await push() == 0
    assert outage.refusals == 3


async def test_push_names_an_outage_that_outlasts_its_wait(push, outage, clock):
    outage.begin(requests=100_000, after=RECORDED)
    with pytest.raises(Unreachable, match=r"was refused.*\n.*was pushed"):
        await push()

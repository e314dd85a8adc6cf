"""Tests journal queries, with a program that stands in for journalctl."""

import asyncio
import contextlib
import os

import pytest

from edgekube.agent.kubelet.log.node_logs import _journal
from tests.support.kubelet.node_logs import get, root

__all__ = ["root"]


async def test_node_log_query_searches_journal_and_then_files(root):
    query = "?query=kubelet&sinceTime=2026-01-01T01:00:00%2B01:00&tailLines=5&pattern=err&boot=-1"
    assert (await get(root, f"/{query}"))[2].splitlines() == [
        "--utc",
        "--no-pager",
        "--output=short-precise",
        "--since=2026-01-01 00:00:00 UTC",
        "--pager-end",
        "--lines=5",
        "--unit=kubelet",
        "--grep=err",
        "--case-sensitive=false",
        "--boot",
        "-1",
    ]
    assert (await get(root, "/?query=web"))[2] == "of web\n"
    assert (await get(root, "/?query=nothing"))[2] == "\nlog not found for nothing\n"
    assert "try without specifying options" in (await get(root, "/?query=web&tailLines=1"))[2]
    assert (await get(root, "/?query=/boot.log"))[2].startswith("hello")
    assert (await get(root, "/?query=/../outside/secret"))[0] == 404


@pytest.mark.timeout(30)
async def test_journal_ends_when_its_client_leaves_much_output_unread(tmp_path, monkeypatch):
    program = tmp_path / "journalctl"
    program.write_text("#!/bin/sh\nexec yes\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    async with contextlib.aclosing(_journal(())) as chunks:
        assert (await anext(chunks)).startswith(b"y\n")
        # asyncio stops reading when its buffer is full, and then does not notice the end of the pipe.
        await asyncio.sleep(0.2)

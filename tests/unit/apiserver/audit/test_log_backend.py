"""Tests the memory limit of the audit log's queue."""

import asyncio

import pytest

from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from edgekube.lib.aio import cancel_and_wait
from tests.support.waiting import until


@pytest.mark.attack("user", "causes large audit events faster than the disk can store them")
async def test_queue_is_limited_in_bytes_and_accepts_events_again_after_writing(tmp_path):
    path = tmp_path / "log"
    sink = LogBackend(LogFile(path=path))
    line = b"x" * (1 << 20)
    for _ in range(20):
        sink.put(line)
    assert sink.lost == 4

    writer = asyncio.create_task(sink.run())
    await until(lambda: path.exists() and path.stat().st_size == 16 * (len(line) + 1))
    sink.put(b"later")
    await cancel_and_wait(writer)
    assert sink.lost == 4
    assert path.read_bytes().endswith(b"x\nlater\n")

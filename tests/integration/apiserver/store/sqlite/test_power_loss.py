"""Tests which writes survive a simulated power cut, using ext4 on a loop device."""

import asyncio
import os
import subprocess
import sys

import pytest

from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.lab import power
from tests.support.paths import REPO_ROOT

WRITER = REPO_ROOT / "tests/support/store/writer.py"

pytestmark = pytest.mark.root


def write_until_power_cut(disk, count):
    """Cut the power after at least `count` writes. Return each acknowledged key, revision and step."""
    command = [sys.executable, WRITER, disk.folder / "state.db"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0) as writer:
        output = b""
        while output.count(b"\n") < count:
            received = os.read(writer.stdout.fileno(), 1 << 16)
            assert received, "the writer exited"
            output += received
        power.cut_power(disk, lambda: [writer.pid])
        output += writer.stdout.read()
    lines = map(str.split, output.decode().splitlines())
    return [(key, int(revision), int(step)) for key, revision, step in lines]


async def read_store(disk):
    """Return the store's revision, and the step of each key."""
    store = SqliteStore(disk.folder / "state.db")
    try:
        steps = {record.key: int(record.value) for record in (await store.list("")).records}
        return await store.revision(), steps
    finally:
        await store.close()


async def test_sqlite_store_loses_no_durable_write_and_reuses_no_revision_after_a_power_cut(simulated_disk):
    seen = set()
    for count in (1, 150, 40):
        writes = await asyncio.to_thread(write_until_power_cut, simulated_disk, count)
        stored_revision, stored_steps = await read_store(simulated_disk)
        revisions = {revision for _, revision, _ in writes}
        assert len(revisions) == len(writes)
        assert min(revisions) > max(seen, default=0)
        seen |= revisions
        assert stored_revision > max(seen)
        for key, _, step in writes:
            if key.startswith("/durable/"):
                assert stored_steps[key] >= step
        assert not any(key.startswith("/volatile/") for key in stored_steps)

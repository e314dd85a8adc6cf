"""Tests that an interrupted transfer cannot damage the snapshot that a node holds."""

import hashlib
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.app.server_snapshot import SnapshotKeeper, SnapshotNotStored
from edgekube.protocol.base import SERVER_SNAPSHOT, STDIN, StreamRequest
from tests.support.disk_operations import record_disk_operations


async def test_snapshot_is_replaced_and_confirmed_only_when_it_is_complete_and_synced(tmp_path, monkeypatch):
    file = tmp_path / "server.snapshot"
    file.write_bytes(b"old")
    keeper = SnapshotKeeper(file, AsyncMock())
    request = StreamRequest(kind=SERVER_SNAPSHOT, uid=hashlib.sha256(b"new").hexdigest(), limit_bytes=3)
    stream = AsyncMock()
    stream.receive.side_effect = [(STDIN, b"ne"), None, (STDIN, b"ne"), (STDIN, b"w")]
    with pytest.raises(SnapshotNotStored):
        await keeper.serve(request, stream)
    assert file.read_bytes() == b"old"

    (tmp_path / "server.partial").write_bytes(b"left by a power cut")
    operations = record_disk_operations(monkeypatch)
    stream.send.side_effect = lambda *_: operations.append("send")
    await keeper.serve(request, stream)
    assert operations == ["send", "fsync server.partial", f"fsync {tmp_path.name}", "send"]
    assert file.read_bytes() == b"new"

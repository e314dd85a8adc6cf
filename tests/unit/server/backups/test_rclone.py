"""Tests that the server verifies the destination, and never mistakes its failure for a success."""

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.edge.backups import Destination
from edgekube.api.errors import BadRequest
from edgekube.server.backups import rclone
from edgekube.server.backups.settings import BackupError

SFTP = {"url": "sftp://pi@nas/backups", "ssh_key": "private", "host_keys": ("ssh-ed25519 AAAA",)}


def files(status=200):
    response = Mock(status=status, ok=status < 400, json=AsyncMock(return_value=[]))
    session = Mock(closed=False, request=lambda *_, **_options: contextlib.nullcontext(response))
    return rclone.Rclone("/backups", None, log=rclone._RcloneLog(), session=session, password="")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"host_keys": ()}, "hostKeys"),
        ({"host_keys": ("a\n* b",)}, "control characters"),
        ({"url": "sftp://pi:secret@nas/backups"}, "url must be"),
    ],
)
def test_sftp_server_must_have_a_configured_host_key_and_the_url_no_password(change, message):
    assert rclone.plan_backend(Destination(**SFTP)).files["known_hosts_file"] == "[nas]:22 ssh-ed25519 AAAA\n"
    with pytest.raises(BadRequest, match=message):
        rclone.plan_backend(Destination(**SFTP | change))


@pytest.mark.looptime
async def test_unreachable_destination_does_not_look_empty():
    assert await files().names("data") == frozenset()
    with pytest.raises(BackupError, match="request for data/ failed"):
        await files(404).names("data")
    await files(404).delete("config", missing_ok=True)
    with pytest.raises(BackupError, match="request for config failed"):
        await files(500).delete("config", missing_ok=True)


async def test_local_destination_is_flushed_and_a_failure_is_reported(monkeypatch):
    run = AsyncMock(side_effect=[Mock(exit_code=0), Mock(exit_code=1, stderr=b"I/O error")])
    monkeypatch.setattr(rclone, "run_program", run)
    await files().sync()
    run.assert_called_once_with("sync", "--file-system", "/backups")
    with pytest.raises(BackupError, match="I/O error"):
        await files().sync()


async def test_rclone_listens_only_locally_and_requires_a_random_password(monkeypatch, tmp_path):
    start = Mock(side_effect=OSError("not started"))
    monkeypatch.setattr(rclone, "running", start)
    monkeypatch.setattr(rclone, "background_command", lambda *_, **_options: [])
    monkeypatch.setattr(rclone, "Program", lambda command, **options: (command, options["env"]))
    for folder, message in (("absent", "has no directory"), ("", "not started"), ("", "not started")):
        with pytest.raises(BackupError, match=message):
            await rclone.run_rclone(Destination(url=str(tmp_path / folder))).__aenter__()
    (command, first), (_, second) = (call.args[0] for call in start.mock_calls)
    assert {"--addr=127.0.0.1:0", "--cache-objects=false"} <= set(command)
    assert first["RCLONE_USER"] and first["RCLONE_PASS"] != second["RCLONE_PASS"]

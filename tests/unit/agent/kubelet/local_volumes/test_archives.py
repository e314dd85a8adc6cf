"""Tests that an incomplete archive never counts as complete. tar and its sandbox are simulated."""

import asyncio
import io
import os
import signal
import stat
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes import archives, sandbox
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.protocol.base import STDERR, STDIN, STDOUT

ARCHIVE = bytes(range(256)) * 400
END = (STDIN, b"")


@pytest.fixture(autouse=True)
def tar(monkeypatch, tmp_path):
    process = Mock(returncode=0, wait=AsyncMock(), communicate=AsyncMock())
    process.stdin.drain = AsyncMock()
    process.stdout.read = AsyncMock(side_effect=io.BytesIO(ARCHIVE).read)
    process.stderr.read = AsyncMock(return_value=b"")
    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=process))
    monkeypatch.setattr(sandbox, "open_sandbox", Mock())
    monkeypatch.setattr(sandbox, "remove_devices", Mock())
    monkeypatch.setattr(archives, "unless_hung", lambda _pid, work, **_options: work)
    monkeypatch.setattr("edgekube.lib.process.heavy_jobs.FOLDER", tmp_path)
    return process


@pytest.fixture
def handle(tmp_path):
    handle = Mock(directory=tmp_path, verify=AsyncMock(), fs_groups=lambda: {os.getgid()})
    handle.volume.spec.source.request = "mine"
    return handle


def sent(stream, channel):
    return b"".join(each.args[1] for each in stream.send.call_args_list if each.args[0] == channel)


async def upload(handle, end=END):
    stream = AsyncMock(receive=AsyncMock(side_effect=[(STDIN, ARCHIVE), end]))
    importing = asyncio.create_task(archives.import_archive(handle, handle.directory))
    await asyncio.sleep(0)
    with pytest.raises(VolumeError, match="not ready"):
        await archives.offer_archive(handle, stream, request="other")
    await asyncio.wait_for(archives.offer_archive(handle, stream, request="mine"), 30)
    assert sent(stream, STDERR) == b"ready"
    assert stream.receive.await_count == 2, "the stream must stay open until the import has read it"
    await importing


@pytest.mark.parametrize("is_changing", [False, True])
async def test_export_is_complete_and_reports_changed_files(handle, tar, is_changing):
    if is_changing:
        tar.returncode = 1
        tar.communicate.side_effect = (handle.directory / "new").touch
    await archives.export_archive(handle, stream := AsyncMock())
    assert sent(stream, STDOUT) == ARCHIVE
    assert sent(stream, STDERR) == (b"readychanged" if is_changing else b"ready")
    assert "--create" in asyncio.create_subprocess_exec.call_args.args
    sandbox.open_sandbox.assert_called_once_with(handle.directory, is_writable=False)


@pytest.mark.parametrize(
    ("exit_code", "errors", "reason"),
    [(2, b"", "exit code 2"), (1, b"Read error", "Read error"), (-signal.SIGKILL, b"", "memory")],
)
async def test_export_lacks_its_end_if_tar_fails(handle, tar, exit_code, errors, reason):
    tar.returncode = exit_code
    tar.stderr.read.side_effect = [errors, b""]
    with pytest.raises(VolumeError, match=reason):
        await archives.export_archive(handle, stream := AsyncMock())
    assert 0 < len(sent(stream, STDOUT)) < len(ARCHIVE)


async def test_export_lacks_its_end_if_the_data_disappears(handle):
    handle.verify.side_effect = [None, VolumeError("missing")]
    with pytest.raises(VolumeError, match="missing"):
        await archives.export_archive(handle, stream := AsyncMock())
    assert len(sent(stream, STDOUT)) < len(ARCHIVE)


async def test_export_kills_tar_if_the_client_disconnects(handle, tar):
    with pytest.raises(ConnectionError):
        await archives.export_archive(handle, Mock(send=AsyncMock(side_effect=[None, ConnectionError])))
    tar.kill.assert_called_once()


async def test_import_unpacks_with_backpressure_and_prepares_the_files_for_the_pod(handle, tar):
    await upload(handle)
    assert "--extract" in asyncio.create_subprocess_exec.call_args.args
    tar.stdin.write.assert_called_once_with(ARCHIVE)
    tar.stdin.drain.assert_awaited()
    sandbox.remove_devices.assert_called_once_with(handle.directory)
    assert handle.directory.stat().st_mode & stat.S_ISGID


@pytest.mark.parametrize(("end", "exit_code", "reason"), [(None, 0, "before the end"), (END, 1, "code 1")])
async def test_import_fails_unless_the_client_and_tar_both_succeed(handle, tar, end, exit_code, reason):
    tar.returncode = exit_code
    with pytest.raises(VolumeError, match=reason):
        await upload(handle, end)


@pytest.mark.looptime
async def test_import_without_a_client_fails_and_refuses_a_late_archive(handle):
    with pytest.raises(VolumeError, match="received no data"):
        await archives.import_archive(handle, handle.directory)
    with pytest.raises(VolumeError, match="not ready"):
        await archives.offer_archive(handle, AsyncMock(), request="mine")

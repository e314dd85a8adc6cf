"""Tests how restic is started, and what its exit means. The process is simulated."""

import asyncio
import itertools
import re
import socket
from contextlib import closing
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.backups import restic
from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError
from edgekube.agent.kubelet.local_volumes.backups.relay import Relay
from edgekube.agent.kubelet.local_volumes.backups.restic import _report_stall
from edgekube.lib.problems import Problems
from edgekube.lib.process import liveness
from edgekube.lib.process.expendable import BACKGROUND
from edgekube.lib.supervisor import Supervisor
from tests.support.loops import breakable_loops
from tests.support.tasks import running


async def run(monkeypatch, code, errors=b"", *, relay=None):
    process = Mock(
        pid=0,
        stderr=Mock(read=AsyncMock(side_effect=[errors, b""])),
        wait=AsyncMock(return_value=code),
        communicate=AsyncMock(),
    )
    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=process))
    sandbox = MagicMock(entry=lambda: "sandbox")
    return await restic.Restic(sandbox, relay or Relay(None), password="secret").run("backup")


@pytest.mark.parametrize(
    ("code", "errors", "message"), [(1, b"bad", "failed: bad"), (3, b"", "failed"), (-9, b"", "memory")]
)
async def test_failure_is_never_taken_for_a_backup(monkeypatch, code, errors, message):
    with pytest.raises(BackupError, match=message):
        await run(monkeypatch, code, errors)


@pytest.mark.parametrize(("has_relay_failed", "message"), [(False, "memory"), (True, "the upload failed")])
async def test_kill_during_an_upload_is_not_blamed_on_the_server(monkeypatch, has_relay_failed, message):
    relay = Relay(None)

    async def fail_upload(_process):
        relay.error = "the upload failed"
        if has_relay_failed:
            relay.has_failed.set()
        return ""

    monkeypatch.setattr(restic, "first_errors", fail_upload)
    with pytest.raises(BackupError, match=message):
        await run(monkeypatch, -9, relay=relay)


@pytest.mark.parametrize(("code", "expected"), [(0, ""), (3, "x" * 500)], ids=["complete", "incomplete"])
async def test_incomplete_snapshot_is_reported_with_a_short_message(monkeypatch, code, expected):
    assert await run(monkeypatch, code, b"x" * 9999) == expected


@pytest.mark.looptime
async def test_stopped_restic_ends_the_backup(monkeypatch):
    monkeypatch.setattr(liveness, "_states_with_children", lambda _pid: {liveness.STOPPED})
    monkeypatch.setattr(liveness, "kill_with_workers", Mock())
    monkeypatch.setattr(restic, "first_errors", lambda _process: asyncio.sleep(60))
    with pytest.raises(BackupError, match="restic hung"):
        await run(monkeypatch, 0)


async def test_restic_is_confined_and_is_killed_before_a_pod(monkeypatch):
    await run(monkeypatch, 0)
    start = asyncio.create_subprocess_exec
    command = " ".join(start.call_args.args)
    assert start.call_args.kwargs["preexec_fn"] == "sandbox"
    assert all(
        each in command
        for each in ("--no-new-privs", "--pdeathsig=KILL", "--bounding-set=-all,", "--inh-caps=-all")
    )
    assert not re.search("secret|sys_chroot|sys_admin|dac_read_search", command)
    assert " ".join(BACKGROUND) in command
    start.return_value.kill.assert_called_once()


@pytest.mark.parametrize(("mebibytes", "limit"), [(416, "24MiB"), (900, "off")])
async def test_restic_returns_unused_memory_at_once_only_on_a_small_node(monkeypatch, mebibytes, limit):
    monkeypatch.setattr(restic, "machine_memory_bytes", lambda: mebibytes << 20)
    await run(monkeypatch, 0)
    assert asyncio.create_subprocess_exec.call_args.kwargs["env"]["GOMEMLIMIT"] == limit


async def test_relay_responds_after_its_loop_has_failed(monkeypatch, tmp_path):
    with breakable_loops() as supervisor, socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        monkeypatch.setattr(restic, "shutil", Mock())
        monkeypatch.setattr(restic, "open_sandbox", Mock(return_value=Mock(listener=listener)))
        monkeypatch.setattr(Relay, "_handle", lambda _relay, client, _request: client.respond(200, {}))
        async with restic.open_restic(Mock(), tmp_path, is_writable=False):
            await supervisor.cancel_and_crash("relay")
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            with closing(writer):
                writer.write(b"GET /config HTTP/1.1\r\nHost: relay\r\n\r\n")
                assert (await reader.read()).startswith(b"HTTP/1.1 200")


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("step", "state", "is_stalled"), [(8, "S", True), (1 << 20, "S", False), (0, "R", False)]
)
async def test_restic_that_neither_transfers_nor_computes_is_reported(monkeypatch, step, state, is_stalled):
    counter = itertools.count(1, step)
    monkeypatch.setattr(f"{_report_stall.__module__}.transferred_bytes", lambda _: next(counter))
    monkeypatch.setattr(f"{_report_stall.__module__}.thread_states", lambda _: {state})
    with Supervisor(problems := Problems()).supervising():
        async with running(_report_stall(0, Relay(None))):
            await asyncio.sleep(100)
            assert problems.has("BackupStalled") == is_stalled


@pytest.mark.looptime
async def test_waiting_restic_is_not_reported_while_its_upload_makes_progress(monkeypatch):
    monkeypatch.setattr(restic, "transferred_bytes", lambda _: 1)
    monkeypatch.setattr(restic, "thread_states", lambda _: {"S"})
    relay = Relay(None)
    with Supervisor(problems := Problems()).supervising():
        async with running(_report_stall(0, relay)):
            for _ in range(10):
                await asyncio.sleep(40)
                assert not problems.has("BackupStalled")
                relay.progress += 1
            await asyncio.sleep(110)
            assert problems.has("BackupStalled")

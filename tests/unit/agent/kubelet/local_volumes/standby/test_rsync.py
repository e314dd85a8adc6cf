"""Tests how both ends of rsync are started. The extended tests show the effects with the real program."""

import asyncio
import re
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import directories, rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import Exited
from edgekube.lib.process import liveness
from edgekube.lib.process.expendable import BACKGROUND
from tests.support.kubelet.copy_channel import ScriptedChannel

ISOLATED = {"--pdeathsig=KILL", "unshare", "--net", "--pid", "--kill-child", "--inh-caps=-all"}


@pytest.fixture
def start(monkeypatch):
    ended = Mock(read=AsyncMock(return_value=b""), wait_closed=AsyncMock())
    process = Mock(
        stdin=ended, stdout=ended, stderr=ended, wait=AsyncMock(return_value=0), communicate=AsyncMock()
    )
    monkeypatch.setattr(asyncio, "create_subprocess_exec", start := AsyncMock(return_value=process))
    return start


def words(start):
    return set(" ".join(start.call_args.args).split())


@pytest.mark.parametrize(("local", "remote", "code"), [(0, 0, 0), (23, 0, 23), (0, 11, 11)])
async def test_pass_succeeds_only_if_both_ends_succeed(start, tmp_path, local, remote, code):
    start.return_value.wait.return_value = local
    assert (await rsync.send(ScriptedChannel(Exited(remote, "")), tmp_path)).code == code
    start.return_value.communicate.assert_awaited_once()


@pytest.mark.parametrize("is_sparse", [False, True])
async def test_sender_can_only_read_the_volume_and_makes_an_exact_copy(start, tmp_path, is_sparse):
    await rsync.send(ScriptedChannel(Exited(0, "")), tmp_path, create_sparse=is_sparse)
    assert words(start) >= ISOLATED | {"ro,nodev,nosymfollow", "--bounding-set=-all,+dac_read_search"}
    assert words(start) >= {"--delete-during", "--modify-window=-1", "--numeric-ids", "--no-devices"}
    assert words(start) & {"--sparse", "--inplace"} == {"--sparse" if is_sparse else "--inplace"}


async def test_receiver_can_only_write_ordinary_files_into_the_copy(start, tmp_path):
    await rsync.receive(ScriptedChannel(Exited(0, "")), tmp_path / "partial")
    assert words(start) >= ISOLATED
    (capabilities,) = (each for each in words(start) if each.startswith("--bounding-set=-all,"))
    assert not re.search("mknod|sys_admin|dac_read_search", capabilities)
    config = (tmp_path / "rsyncd.conf").read_text()
    assert all(rule in config for rule in ("use chroot = yes", "write only = yes", "refuse options = * !"))
    assert not re.search("!(devices|keep-dirlinks|temp-dir|usermap)", config)


@pytest.mark.looptime
async def test_hung_rsync_is_killed(start, tmp_path, monkeypatch):
    start.return_value.stderr = asyncio.StreamReader()
    monkeypatch.setattr(liveness, "thread_states", lambda _: {liveness.STOPPED})
    monkeypatch.setattr(liveness, "kill_with_workers", kill := Mock())
    with pytest.raises(OSError, match="rsync hung and was killed"):
        await asyncio.wait_for(rsync.send(ScriptedChannel(Exited(0, "")), tmp_path), 60)
    kill.assert_called_once_with(start.return_value.pid)


async def test_rsync_gives_way_to_pods_and_reports_the_lack_of_memory(start, tmp_path):
    start.return_value.wait.return_value = -9
    assert "low on memory" in (await rsync.send(ScriptedChannel(Exited(12, "")), tmp_path)).output
    assert start.call_args.args[: len(BACKGROUND)] == BACKGROUND


@pytest.mark.parametrize("is_final", [False, True])
async def test_only_the_pass_for_which_pods_have_stopped_escapes_the_idle_io_class(
    start, tmp_path, monkeypatch, is_final
):
    monkeypatch.setattr(rsync, "require_rsync", Mock())
    source, target = (tmp_path / name for name in ("source", "target"))
    source.mkdir()
    target.mkdir()
    with (source / "sparse").open("wb") as file:
        file.truncate(2 << 20)  # A sparse file causes a second run of both ends.
    reserve = Mock(keep_during=lambda work, **_size: work())
    await directories.copy_locally(source, target, reserve=reserve, is_final=is_final)
    assert ["--class=idle" in call.args for call in start.call_args_list] == [not is_final] * 4

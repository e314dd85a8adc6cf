"""Tests that the agent relies on the fencing guard only while that process holds its lock."""

import fcntl
import os
import signal
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.offline import fence_guard, guard_process
from edgekube.lib.filesystem.files import opened_folder


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("codes", "message"), [([1], "in a test run"), ([0, 1], "cannot start"), ([0, 0], "cannot start")]
)
async def test_guard_that_does_not_become_active_is_an_error(tmp_path, monkeypatch, codes, message):
    monkeypatch.setattr(guard_process, "_run", AsyncMock(side_effect=codes))
    with pytest.raises(OSError, match=message):
        await guard_process.start_guard(tmp_path)


async def test_guard_is_started_once_as_a_service_whose_failure_reboots_the_node(tmp_path, monkeypatch):
    with opened_folder(tmp_path) as lock:
        run = AsyncMock(side_effect=lambda *_: fcntl.flock(lock, fcntl.LOCK_SH))
        monkeypatch.setattr(guard_process, "_run", run)
        monkeypatch.setattr(guard_process, "reboot_command", lambda: ["reboot"])
        for _ in range(2):
            await guard_process.start_guard(tmp_path)
    _test_run, start = run.mock_calls
    assert {"--property=FailureAction=reboot-force", "--property=WatchdogSec=15"} <= set(start.args)


@pytest.mark.parametrize("state", ["T", "S"])
async def test_hung_guard_is_killed_and_not_relied_on(tmp_path, monkeypatch, state):
    monkeypatch.setattr(guard_process, "reboot_command", list)
    monkeypatch.setattr(os, "kill", kill := Mock())
    with opened_folder(tmp_path) as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        await guard_process.start_guard(tmp_path)
        monkeypatch.setattr(guard_process, "thread_states", lambda _pid: {state})
        if state == "S":
            fence_guard._record_heartbeat(tmp_path)
            monkeypatch.setattr(guard_process, "MAX_SILENCE_SECONDS", -1)
        with pytest.raises(OSError, match="hung"):
            await guard_process.start_guard(tmp_path)
    kill.assert_called_once_with(os.getpid(), signal.SIGKILL)

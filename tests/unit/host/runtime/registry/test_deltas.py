"""Tests the supervision of xdelta3."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.host.runtime.registry import deltas
from edgekube.lib.process import liveness


@pytest.mark.looptime
async def test_hung_xdelta3_is_killed(tmp_path, monkeypatch):
    process = Mock(communicate=asyncio.Event().wait, wait=AsyncMock(), stdout=None, stderr=None)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", AsyncMock(return_value=process))
    monkeypatch.setattr(deltas, "require_program", lambda: "xdelta3")
    monkeypatch.setattr(liveness, "thread_states", lambda _: {liveness.STOPPED})
    monkeypatch.setattr(liveness, "kill_with_workers", kill := Mock())
    with (tmp_path / "layer").open("wb") as file, pytest.raises(deltas.DeltaError, match="xdelta3 hung"):
        await asyncio.wait_for(deltas.apply_delta(file, file, output=file, max_bytes=1), 60)
    kill.assert_called_once_with(process.pid)

"""Tests that pods are frozen exactly while their volume is read. The cgroups and the guard are simulated."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.containers.freeze import FreezeError, Freezer

pytestmark = pytest.mark.looptime

PODS = ("pod1", "pod2")


@pytest.fixture(autouse=True)
def start_guard(tmp_path, monkeypatch):
    (tmp_path / "cgroup.controllers").touch()
    for pod in PODS:
        (tmp_path / pod).mkdir()
        (tmp_path / pod / "cgroup.freeze").write_text("0")
        (tmp_path / pod / "cgroup.events").write_text("frozen 1")
    monkeypatch.setattr(
        asyncio, "create_subprocess_exec", start := AsyncMock(return_value=Mock(wait=AsyncMock()))
    )
    return start


def states(mount):
    return [(mount / pod / "cgroup.freeze").read_text() for pod in PODS]


async def states_while_frozen(mount):
    async with Freezer(mount).frozen([f"/{pod}" for pod in PODS], limit_seconds=0.1):
        return states(mount)


async def test_pods_are_frozen_only_while_a_separate_process_can_thaw_them(tmp_path, start_guard):
    assert await states_while_frozen(tmp_path) == ["1", "1"]
    _shell, _option, script, _name, *arguments = start_guard.call_args.args
    assert script.startswith('trap "" TERM; timeout -s KILL "$1" cat;')
    assert arguments == ["2.1", "0", *(tmp_path / pod / "cgroup.freeze" for pod in PODS)]
    assert start_guard.call_args.kwargs["start_new_session"]
    start_guard.side_effect = OSError("no memory")
    with pytest.raises(FreezeError, match="cannot start"):
        await states_while_frozen(tmp_path)
    assert states(tmp_path) == ["0", "0"]


async def test_volume_is_not_read_before_every_process_has_stopped(tmp_path):
    (tmp_path / "pod2/cgroup.events").write_text("frozen 0")
    with pytest.raises(FreezeError, match=r"for only 0\.1 seconds"):
        await states_while_frozen(tmp_path)
    assert states(tmp_path) == ["0", "0"]


async def test_starting_agent_thaws_the_pods_that_its_predecessor_left_frozen(harness, monkeypatch):
    monkeypatch.setattr(Freezer, "thaw_all", thaw_all := Mock())
    harness.settings = {"cgroup_root": "/pods"}
    harness.start()
    await harness.until(lambda: thaw_all.called)

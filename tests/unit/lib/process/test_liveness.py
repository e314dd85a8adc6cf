"""Tests that a program that hangs is distinguished from one that is slow."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock

import pytest

from edgekube.lib.aio import race
from edgekube.lib.process import liveness


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("states", "response_seconds", "hung_after"),
    [
        pytest.param("T", None, 40, id="stopped"),
        pytest.param("RT", None, 40, id="stopped worker"),
        pytest.param("S", None, None, id="idle"),
        pytest.param("S", 999, 40, id="deadlock"),
        pytest.param("S", 25, None, id="late responses"),
        pytest.param("SR", 500, None, id="busy"),
        pytest.param("SR", 999, 610, id="endless loop"),
        pytest.param("RD", 999, None, id="slow disk"),
    ],
)
async def test_program_hangs_only_if_it_neither_responds_nor_works(
    monkeypatch, states, response_seconds, hung_after
):
    monkeypatch.setattr(liveness, "_states_with_children", lambda _pid: set(states))
    probe = response_seconds and partial(asyncio.sleep, response_seconds)
    now = asyncio.get_running_loop().time
    start = now()
    await race(liveness.wait_until_hung(0, probe), asyncio.sleep(620))
    assert now() - start == pytest.approx(hung_after or 620)


@pytest.mark.looptime
@pytest.mark.parametrize(("extra_seconds", "count"), [(0, 6), (20, 2)])
async def test_extra_pause_lets_a_program_with_a_long_idle_time_exit(extra_seconds, count):
    probe = AsyncMock(return_value=None)
    await race(liveness.wait_until_hung(0, probe, extra_pause_seconds=extra_seconds), asyncio.sleep(65))
    assert probe.await_count == count


def test_only_a_thread_that_stays_in_the_same_wait_for_a_disk_is_reported(monkeypatch):
    samples = iter([[(0, "1", b"5")], [(0, "1", b"6")], [(0, "1", b"6")], []])
    monkeypatch.setattr(liveness, "_disk_waits", lambda _: next(samples))
    waits = liveness.DiskWaits()
    assert [len(list(waits.find())) for _ in range(4)] == [0, 0, 1, 0]

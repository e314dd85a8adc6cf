"""Tests the helpers that restart failed loops and that run blocking calls with a timeout."""

import asyncio
import threading

import pytest

from edgekube.lib.aio import DaemonThreads, keep_running


@pytest.mark.looptime
async def test_supervised_async_loop_is_restarted_after_an_error(caplog):
    start_times = []

    async def loop():
        start_times.append(asyncio.get_running_loop().time())
        if len(start_times) < 3:
            raise ValueError(start_times)

    await keep_running(loop, "loop")
    assert start_times == [0, 5, 10]
    assert caplog.messages == ["loop failed, restarting in 5 s"] * 2


async def test_blocking_call_that_hangs_times_out_and_is_not_started_in_a_second_thread():
    threads = DaemonThreads(limit=2)
    end = threading.Event()
    for key in ("a", "a", "b", "c"):
        with pytest.raises(TimeoutError):
            await threads.run(key, end.wait, timeout_seconds=0.01)
    assert sorted(t.name for t in threading.enumerate() if t.name.startswith("call ")) == ["call a", "call b"]
    end.set()
    while any(thread.name.startswith("call ") for thread in threading.enumerate()):
        await asyncio.sleep(0.01)
    assert await threads.run("a", lambda: 1, timeout_seconds=10) == 1
    with pytest.raises(ZeroDivisionError):
        await threads.run("a", lambda: 1 // 0, timeout_seconds=10)

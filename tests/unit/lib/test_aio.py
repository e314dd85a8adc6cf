"""Loops that go on whatever happens in them, and calls that may never return."""

import asyncio
import threading

import pytest

from edgekube.lib.aio import DaemonThreads, keep_running


@pytest.mark.looptime
async def test_a_loop_goes_on_after_an_error(caplog):
    turns = []

    async def loop():
        turns.append(asyncio.get_running_loop().time())
        if len(turns) < 3:
            raise ValueError(turns)

    await keep_running(loop, "loop")
    assert turns == [0, 5, 10]
    assert caplog.messages == ["loop: starting again in 5 s"] * 2


async def test_who_hangs_is_given_up_and_not_asked_again():
    threads = DaemonThreads(limit=2)
    end = threading.Event()
    for key in ("a", "a", "b", "c"):
        with pytest.raises(TimeoutError):
            await threads.run(key, end.wait, patience=0.01)
    assert sorted(t.name for t in threading.enumerate() if t.name.startswith("call ")) == ["call a", "call b"]
    end.set()
    while any(thread.name.startswith("call ") for thread in threading.enumerate()):
        await asyncio.sleep(0.01)
    assert await threads.run("a", lambda: 1, patience=10) == 1
    with pytest.raises(ZeroDivisionError):
        await threads.run("a", lambda: 1 // 0, patience=10)

"""Tests the helpers that restart failed loops and that run blocking calls with a timeout."""

import asyncio
import io
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.lib.aio import (
    DaemonThreads,
    cancel_and_wait,
    open_in_thread,
    poll_until,
    race,
    run_until_event,
)
from tests.support.memory import reference_cycles


async def fail():
    raise ValueError("text")


@pytest.mark.parametrize(
    "call",
    [
        lambda: race(asyncio.Event().wait(), fail()),
        lambda: run_until_event(asyncio.Event(), fail()),
        lambda: DaemonThreads(limit=1).run("key", lambda: int("text"), timeout_seconds=None),
    ],
    ids=["race", "run_until_event", "DaemonThreads"],
)
async def test_exception_of_the_awaited_work_leaves_no_reference_cycle(call):
    with reference_cycles() as cycles:
        with pytest.raises(ValueError, match="text"):
            await call()
        await asyncio.sleep(0)
    assert not cycles


async def test_blocking_call_that_hangs_times_out_and_is_not_started_in_a_second_thread():
    threads = DaemonThreads(limit=2)
    end = threading.Event()
    older_threads = set(threading.enumerate())

    def calls():
        return sorted(
            t.name for t in set(threading.enumerate()) - older_threads if t.name.startswith("call ")
        )

    for key in ("a", "a", "b", "c"):
        with pytest.raises(TimeoutError):
            await threads.run(key, end.wait, timeout_seconds=0.01)
    assert calls() == ["call a", "call b"]
    end.set()
    while calls():
        await asyncio.sleep(0.01)
    assert await threads.run("a", lambda: 1, timeout_seconds=10) == 1
    with pytest.raises(ZeroDivisionError):
        await threads.run("a", lambda: 1 // 0, timeout_seconds=10)


@pytest.mark.parametrize("is_canceled", [False, True])
async def test_file_opened_in_a_thread_is_closed_only_if_the_caller_was_canceled(is_canceled):
    file = io.BytesIO()
    has_started = threading.Event()
    may_return = threading.Event()

    def open_slowly():
        has_started.set()
        may_return.wait(30)
        return file

    with ThreadPoolExecutor(1) as executor:
        task = asyncio.create_task(open_in_thread(open_slowly, executor))
        await asyncio.to_thread(has_started.wait, 30)
        if is_canceled:
            await cancel_and_wait(task)
        may_return.set()
        await asyncio.wait([task])
    assert file.closed == is_canceled


@pytest.mark.parametrize(
    ("cpu_seconds", "elapsed_seconds", "pause"),
    [(0.001, 0.001, 0.2), (0.1, 0.1, 2), (0.001, 5, 0.2), (5, 5, 4), (0.1, 0, 0.2)],
)
async def test_polling_slows_down_only_if_the_checks_use_much_cpu_time(
    monkeypatch, cpu_seconds, elapsed_seconds, pause
):
    with monkeypatch.context() as patch:
        patch.setattr("time.thread_time", Mock(side_effect=[0, cpu_seconds, 0]))
        patch.setattr(asyncio.get_running_loop(), "time", Mock(side_effect=[0, elapsed_seconds, 0]))
        patch.setattr(asyncio, "sleep", sleep := AsyncMock())
        await poll_until(Mock(side_effect=[False, True]), 0.2)
    sleep.assert_awaited_once_with(pytest.approx(pause))

"""Tests running external programs from asyncio."""

import asyncio
import os
from pathlib import Path

import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.process.programs import run_program


async def test_run_program_returns_the_exit_code_stdout_and_stderr():
    assert await run_program("sh", "-c", "echo out; echo err >&2; exit 3") == (3, b"out\n", b"err\n")


async def test_run_program_kills_the_program_when_it_is_canceled(tmp_path):
    fifo = tmp_path / "pid"
    os.mkfifo(fifo)
    task = asyncio.create_task(run_program("sh", "-c", f"echo $$ > {fifo}; exec sleep 600"))
    pid = int(await asyncio.to_thread(fifo.read_text))
    os.kill(pid, 0)

    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_run_program_keeps_only_the_start_of_limited_output():
    script = "seq 100000; echo error >&2; exec >&- 2>&-; sleep 0.01; exit 3"
    assert await run_program("sh", "-c", script, max_output_bytes=4) == (3, b"1\n2\n", b"erro")


async def test_canceled_program_leaves_no_pipe_open(tmp_path):
    """Since Python 3.15, waiting for a process does not wait for its pipes, which a child can keep open."""
    fifo = tmp_path / "started"
    os.mkfifo(fifo)

    def pipes():
        return {each for each in map(os.path.realpath, Path("/proc/self/fd").iterdir()) if "pipe:" in each}

    before = pipes()
    task = asyncio.create_task(run_program("sh", "-c", f"sleep 0.2 & echo > {fifo}; exec sleep 600"))
    await asyncio.to_thread(fifo.read_text)
    await cancel_and_wait(task)
    assert pipes() <= before

"""Tests running external programs from asyncio."""

import asyncio
import os

import pytest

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

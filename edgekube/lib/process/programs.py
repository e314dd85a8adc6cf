"""Run a short-lived program from the event loop."""

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from edgekube.lib.libc import memfd_create
from edgekube.lib.process.liveness import unless_hung
from edgekube.lib.tasks import gather


class ProgramResult(NamedTuple):
    """The exit code and the output of a program. A negative exit code is the number of a signal."""

    exit_code: int
    stdout: bytes
    stderr: bytes


async def run_program(
    *command: str,
    capture_stderr: bool = True,
    stdin: int = asyncio.subprocess.DEVNULL,
    cwd: str | None = None,
    env: Mapping[str, str] | None = None,
    max_output_bytes: int | None = None,
) -> ProgramResult:
    """Run a program and wait until it exits. If the calling task is canceled, kill the program.

    Args:
        command: The program and its arguments.
        capture_stderr: If false, the program writes to this process's standard error, and `stderr` is empty.
        stdin: The file descriptor of the standard input. By default, there is no input.
        cwd: The working directory, or None for that of this process.
        env: The environment, or None for that of this process.
        max_output_bytes: The number of bytes to keep from the start of each output, or None to keep all.
            Set it if untrusted data determines the size of the output.

    Raises:
        OSError: The program could not be started, or hung.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=stdin,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE if capture_stderr else None,
        cwd=cwd,
        env=env,
    )
    try:
        stdout, stderr = await unless_hung(
            process.pid, _output_of(process, max_output_bytes), name=command[0]
        )
    finally:
        exit_code = await kill_and_wait(process)
    return ProgramResult(exit_code, stdout, stderr or b"")


async def kill_and_wait(process: asyncio.subprocess.Process) -> int:
    """Kill a process if it still runs, discard the rest of its output, and return its exit code.

    `Process.wait` alone never returns in Python 3.11 if much output is unread. In 3.15, it leaves the
    pipes open.
    """
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    for stream in (process.stdout, process.stderr):
        await _read_start(stream, 0)
    return await process.wait()


@contextlib.contextmanager
def memory_file(content: bytes) -> Iterator[int]:
    """Yield the descriptor of a file that is never written to a disk."""
    with os.fdopen(memfd_create("edgekube"), "w+b") as file:
        file.write(content)
        file.flush()
        file.seek(0)
        yield file.fileno()


async def _output_of(process: asyncio.subprocess.Process, max_bytes: int | None) -> tuple[bytes, bytes]:
    if max_bytes is None:
        return await process.communicate()
    stdout, stderr = await gather(
        _read_start(process.stdout, max_bytes), _read_start(process.stderr, max_bytes)
    )
    await process.wait()
    return stdout, stderr


async def _read_start(stream: asyncio.StreamReader | None, size: int) -> bytes:
    """Read a stream to its end, and return its first `size` bytes."""
    start = b""
    while stream is not None and (piece := await stream.read(1 << 16)):
        start += piece[: size - len(start)]
    return start

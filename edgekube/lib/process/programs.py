"""Run a short-lived program from the event loop."""

import asyncio
import contextlib
from typing import NamedTuple


class ProgramResult(NamedTuple):
    """The exit code and the output of a program. A negative exit code is the number of a signal."""

    exit_code: int
    stdout: bytes
    stderr: bytes


async def run_program(*command: str, capture_stderr: bool = True) -> ProgramResult:
    """Run a program without input and wait until it exits. If the calling task is canceled, kill the program.

    Args:
        command: The program and its arguments.
        capture_stderr: If false, the program writes to this process's standard error, and `stderr` is empty.

    Raises:
        OSError: The program could not be started.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE if capture_stderr else None,
    )
    try:
        stdout, stderr = await process.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        exit_code = await process.wait()
    return ProgramResult(exit_code, stdout, stderr or b"")

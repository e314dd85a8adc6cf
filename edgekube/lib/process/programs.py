"""Run a short-lived program from the event loop."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import NamedTuple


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
) -> ProgramResult:
    """Run a program and wait until it exits. If the calling task is canceled, kill the program.

    Args:
        command: The program and its arguments.
        capture_stderr: If false, the program writes to this process's standard error, and `stderr` is empty.
        stdin: The file descriptor of the standard input. By default, there is no input.
        cwd: The working directory, or None for that of this process.
        env: The environment, or None for that of this process.

    Raises:
        OSError: The program could not be started.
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
        stdout, stderr = await process.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        exit_code = await process.wait()
    return ProgramResult(exit_code, stdout, stderr or b"")

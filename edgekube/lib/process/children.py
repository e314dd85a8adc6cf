"""Runs child processes that terminate together with this process."""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import Callable, Mapping, Sequence

from edgekube.lib.libc import libc
from edgekube.lib.tasks import time_limit

PR_SET_PDEATHSIG = 1
STOP_TIMEOUT_SECONDS = 5.0


def die_with_parent(parent: int) -> Callable[[], None]:
    """Return a `preexec_fn` that makes the kernel send SIGTERM to a child when its parent exits.

    `parent` is the process ID of the parent. See PR_SET_PDEATHSIG in prctl(2).
    """
    # Look these up now, because it is not safe to load anything between fork and exec.
    prctl = libc().prctl
    getppid = os.getppid
    exit_now = os._exit

    def prepare() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        if getppid() != parent:
            exit_now(1)

    return prepare


async def start_module(
    module: str, *arguments: object, files: Sequence[int] = (), env: Mapping[str, str] | None = None
) -> Process:
    """Start a Python module as a child process that inherits the file descriptors `files`.

    If `env` is None, the child also inherits the environment.
    """
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        module,
        *map(str, arguments),
        stdin=asyncio.subprocess.DEVNULL,
        pass_fds=files,
        env=env,
        preexec_fn=die_with_parent(os.getpid()),
    )


async def end_process(process: Process) -> None:
    """Stop a child process with SIGTERM, and send SIGKILL after STOP_TIMEOUT_SECONDS."""
    if process.returncode is not None:
        return
    process.terminate()
    try:
        async with time_limit(STOP_TIMEOUT_SECONDS):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()

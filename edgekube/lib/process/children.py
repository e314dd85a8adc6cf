"""Child processes that end with this process."""

import asyncio
import ctypes
import logging
import os
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import Callable

from edgekube.lib.aio import RESTART_SECONDS

log = logging.getLogger(__name__)

PR_SET_PDEATHSIG = 1
STOP_SECONDS = 5.0


def die_with_parent(parent: int) -> Callable[[], None]:
    """Return a function for the child to call before exec: the kernel kills it when its parent ends (prctl(2))."""
    # Looked up here: between fork and exec nothing may be loaded.
    prctl = ctypes.CDLL(None).prctl
    getppid = os.getppid
    leave = os._exit

    def prepare() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        if getppid() != parent:
            leave(1)

    return prepare


async def keep_module_running(module: str, *arguments: object) -> None:
    """Run a module of ours as a process, again when it ends, until cancelled."""
    while True:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            module,
            *map(str, arguments),
            stdin=asyncio.subprocess.DEVNULL,
            preexec_fn=die_with_parent(os.getpid()),
        )
        try:
            log.error("%s exited with code %d", module, await process.wait())
        finally:
            if process.returncode is None:
                process.terminate()
                await process.wait()
        await asyncio.sleep(RESTART_SECONDS)


async def end_process(process: Process) -> None:
    """End a child by SIGTERM, after STOP_SECONDS by SIGKILL."""
    if process.returncode is not None:
        return
    process.terminate()
    try:
        async with asyncio.timeout(STOP_SECONDS):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()

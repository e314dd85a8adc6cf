"""Runs each pull or load of an image in a podman service of its own, which can be killed at any time.

The image determines how much memory podman needs, through its compression windows, tar headers and number of
files. A canceled request does not stop podman from unpacking a layer, and the main service must keep managing
the containers. Both services use the same storage, which podman protects with file locks.
"""

import asyncio
import json
import os
import secrets
import signal
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    ImagePullError,
    NoMemoryForImage,
    RuntimeUnavailable,
)
from edgekube.host.runtime.engine.messages import pull_error
from edgekube.host.runtime.podman.client import PodmanClientPool
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.podman.service import PodmanService, listen
from edgekube.host.runtime.registry.signature_policy import ACCEPT, POLICY_FILE
from edgekube.lib.aio import finish_in_thread, poll_until, race
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.process.children import Child, ProgramFailed, running
from edgekube.lib.process.expendable import KILLED, URGENT, killed_message
from edgekube.lib.process.heavy_jobs import URGENT_WAIT_SECONDS, heavy_job
from edgekube.lib.process.machine_memory import SMALL_NODE_BYTES, machine_memory_bytes

T = TypeVar("T")
Work = Callable[[PodmanClientPool], Coroutine[Any, Any, T]]

MIN_LIMIT_BYTES = 256 << 20
SMALL_SOFT_LIMIT_BYTES = 24 << 20
"""The usage above which podman returns freed memory at once on a small node. That can double the CPU time."""
MAX_TMPFS_BYTES = 24 << 20
"""The space for tar headers that have not been moved to the disk yet."""
MEMORY_POLL_SECONDS = 0.2
RECONNECT_SECONDS = 0.5
PING_TIMEOUT_SECONDS = 30.0
START_TIMEOUT_SECONDS = 600.0
"""Podman cannot start while another worker unpacks a layer."""
EXIT_WAIT_SECONDS = 2.0


async def run_in_worker(service: PodmanService, work: Work[T], *, ignores_policy: bool = False) -> T:
    """Call `work` with the client of a new podman service, and kill that service afterward.

    Set `ignores_policy` if the caller has applied the node's signature policy to the image's real name.

    Raises:
        NoMemoryForImage: The worker has exceeded its memory limit, or the node has needed its memory.
        ImagePullError: The worker could not start, or has crashed.
        RuntimeUnavailable: The main service does not respond.
    """
    name = f"pull-{secrets.token_hex(3)}"
    socket = service.paths.run / name
    temporary = service.paths.temporary / name
    limit_bytes = max(MIN_LIMIT_BYTES, machine_memory_bytes() // 4)
    soft_limit = SMALL_SOFT_LIMIT_BYTES if machine_memory_bytes() < SMALL_NODE_BYTES else limit_bytes // 2
    # Go lets the heap double by default. It collects its garbage even more often above GOMEMLIMIT.
    variables = {"GOGC": "20", "GOMEMLIMIT": str(soft_limit)}
    async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS), AsyncExitStack() as stack:
        await service.ready(timeout_seconds=PING_TIMEOUT_SECONDS)
        stack.push_async_callback(finish_in_thread, partial(_remove, temporary))
        try:
            await finish_in_thread(temporary.mkdir)
            launcher: tuple[str, ...] = URGENT
            if ignores_policy:
                launcher += await finish_in_thread(partial(_hide_policy, temporary))
            listener = stack.enter_context(listen(socket))
            program = service.program(listener, idle_seconds=0, launcher=launcher, temporary=temporary)
            # The log file is in memory, and an image can cause a warning for each of its files.
            program = replace(
                program, env={**program.env, **variables}, output=lambda _: None, has_own_session=True
            )
            child = await stack.enter_async_context(running(program))
        except (OSError, ProgramFailed) as error:
            raise pull_error("podman cannot start", str(error)) from error
        stack.callback(_kill_group, child.pid)
        podman = stack.enter_context(closing(PodmanClientPool(socket, timeout=START_TIMEOUT_SECONDS)))
        may_start = asyncio.Event()
        return await race(
            _call(work, podman, may_start=may_start),
            _raise_on_exit(child),
            _raise_above(child, limit_bytes),
            _keep_alive(service, may_start),
            _guard_tmpfs(StoragePaths(service.paths.storage, service.paths.data)),
        )


def _hide_policy(temporary: Path) -> tuple[str, ...]:
    """Return a launcher that replaces the signature policy, for which podman's API has no parameter."""
    file = temporary / POLICY_FILE.name
    file.write_text(json.dumps({"default": [{"type": ACCEPT}]}))
    script = f'mount --bind "$0" {POLICY_FILE} && exec "$@"'
    return ("unshare", "--mount", "--propagation=slave", "sh", "-c", script, str(file))


async def _call(work: Work[T], podman: PodmanClientPool, *, may_start: asyncio.Event) -> T:
    await may_start.wait()
    try:
        return await work(podman)
    except RuntimeUnavailable:
        await asyncio.sleep(EXIT_WAIT_SECONDS)  # The connection closes before the exit code is known.
        raise
    except ContainerRuntimeError as error:
        if "signal: killed" in str(error):  # Podman unpacks each layer in a child process.
            raise NoMemoryForImage(killed_message("podman")) from error
        raise


async def _raise_on_exit(child: Child) -> NoReturn:
    try:
        await child.raise_on_exit()
    except ProgramFailed as error:
        if child.exit_code == KILLED:
            raise NoMemoryForImage(killed_message("podman")) from error
        raise ImagePullError(f"podman failed: {error}") from error


async def _raise_above(child: Child, limit_bytes: int) -> NoReturn:
    # The kernel cannot enforce this limit, because other helpers share the worker's cgroup.
    await poll_until(lambda: _anonymous_bytes(child.pid) > limit_bytes, MEMORY_POLL_SECONDS)
    raise NoMemoryForImage(
        f"unpacking the image needs more than {limit_bytes >> 20} MiB of memory. "
        "Compress its layers with gzip, or reduce their number of files"
    )


async def _guard_tmpfs(paths: StoragePaths) -> NoReturn:
    await poll_until(lambda: _file_bytes(paths.layer_index.parent) > MAX_TMPFS_BYTES, MEMORY_POLL_SECONDS)
    raise NoMemoryForImage(f"the layers' lists of files need more than {MAX_TMPFS_BYTES >> 20} MiB of memory")


def _file_bytes(folder: Path) -> int:
    """Return the size of the regular files in a folder, or 0 if one of them has just been renamed."""
    with suppress(OSError), os.scandir(folder) as entries:
        return sum(each.stat().st_size for each in entries if each.is_file(follow_symlinks=False))
    return 0


async def _keep_alive(service: PodmanService, may_start: asyncio.Event) -> NoReturn:
    """Keep the main service running. It can neither exit nor start while a layer is unpacked."""
    while True:
        await service.prevent_idle_exit(may_start)
        await asyncio.sleep(RECONNECT_SECONDS)
        await service.ready(timeout_seconds=PING_TIMEOUT_SECONDS)
        # If the service refuses the open request, these pings keep it running.
        may_start.set()


def _anonymous_bytes(pid: int) -> int:
    """Return the resident memory of a process and its descendants, without files. See proc_pid_statm(5)."""
    total = 0
    with suppress(OSError):
        _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_bytes().split())
        total = (resident - shared) * os.sysconf("SC_PAGE_SIZE")
        for thread in Path(f"/proc/{pid}/task").iterdir():
            total += sum(_anonymous_bytes(int(each)) for each in (thread / "children").read_bytes().split())
    return total


def _kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def _remove(folder: Path) -> None:
    with suppress(OSError):  # The next start of the agent removes it too.
        remove_path(folder)

"""Runs restic in a sandbox, with settings for a board that has little memory and an SD card."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import NoReturn

from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError, Repository
from edgekube.agent.kubelet.local_volumes.backups.relay import Relay
from edgekube.agent.kubelet.local_volumes.sandbox import (
    SEARCH_PATH,
    Sandbox,
    drop_privileges,
    first_errors,
    open_sandbox,
)
from edgekube.api.edge.backups import PACK_SIZE_MIB
from edgekube.lib.aio import cancel_and_wait, open_in_thread, race, run_until_event
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.libc import memfd_create
from edgekube.lib.problems import Problem
from edgekube.lib.process.expendable import BACKGROUND, URGENT, killed_message
from edgekube.lib.process.liveness import SLEEPING, CommandHung, thread_states, transferred_bytes, unless_hung
from edgekube.lib.process.machine_memory import SMALL_NODE_BYTES, machine_memory_bytes
from edgekube.lib.supervisor import Component, supervise

INCOMPLETE_EXIT_CODE = 3
STALL_SECONDS = 75.0
IDLE_BYTES = 4096
"""A stalled restic still renews its lock, which transfers less than this."""


class ResticFailed(BackupError):
    """restic has exited with an error, although the server has handled its requests."""


class Restic:
    """Runs restic on one repository and one directory. The runs share a cache in memory."""

    def __init__(self, sandbox: Sandbox, relay: Relay, *, password: str) -> None:
        self._sandbox = sandbox
        self.relay = relay
        # Unlike the command line, the environment of a process is hidden from other users.
        self._environment = {
            "PATH": SEARCH_PATH,
            "RESTIC_REPOSITORY": f"rest:http://127.0.0.1:{sandbox.listener.getsockname()[1]}/",
            "RESTIC_PASSWORD": password,
            "RESTIC_CACHE_DIR": "/cache",
            "TMPDIR": "/",
            "TZ": "UTC",
            # restic allocates buffers for each processor and reader, and Go lets the heap double by default.
            "GOMAXPROCS": "1",
            "RESTIC_READ_CONCURRENCY": "1",
            "GOGC": "10",
            # Above this soft limit, Go returns freed memory at once. That can double the CPU time.
            "GOMEMLIMIT": "24MiB" if machine_memory_bytes() < SMALL_NODE_BYTES else "off",
        }

    async def size_of(self, backup: str) -> int:
        """Return the total size of a snapshot's files. Raise BackupError if that fails."""
        with closing_descriptor(memfd_create("stats")) as output:
            await self.run("stats", backup, "--no-lock", "--json", stdout=output)
            found = re.search(rb'"total_size":(\d+)', os.pread(output, 1024, 0))
        return int(found[1]) if found else 0

    async def run(self, *arguments: str, stdout: int = subprocess.DEVNULL) -> str:
        """Run a restic command. If the task is canceled, kill restic.

        Returns:
            restic's messages if it has created a snapshot that lacks some files, and otherwise "".

        Raises:
            BackupError: The command has failed.
        """
        self.relay.error = ""
        process = await self._start(arguments, stdout)
        try:
            reading = run_until_event(self.relay.has_failed, first_errors(process))
            errors, _ = await race(
                unless_hung(process.pid, reading, name="restic"), _report_stall(process.pid, self.relay)
            )
        except CommandHung as error:
            raise BackupError(str(error)) from error
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()
        code = await process.wait()
        if code == 0:
            return ""
        if code == INCOMPLETE_EXIT_CODE and errors:
            return errors
        # A kill also breaks the relay's requests, so their error is the cause only if the relay has given up.
        if code < 0 and not self.relay.has_failed.is_set():
            raise BackupError(killed_message("restic"))
        if self.relay.error:
            raise BackupError(self.relay.error)
        raise ResticFailed(f"restic {arguments[0]} failed: {errors}")

    async def _start(self, arguments: tuple[str, ...], stdout: int) -> asyncio.subprocess.Process:
        try:
            return await asyncio.create_subprocess_exec(
                *drop_privileges(),
                *(BACKGROUND if arguments[0] == "backup" else URGENT),
                *("restic", *arguments, "--quiet"),
                *(f"--pack-size={PACK_SIZE_MIB}", "--option=rest.connections=2"),
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=subprocess.PIPE,
                env=self._environment,
                preexec_fn=self._sandbox.entry(),
            )
        except (OSError, subprocess.SubprocessError) as error:
            raise BackupError(f"cannot start restic in its sandbox: {error}") from error


@contextlib.asynccontextmanager
async def open_restic(repository: Repository, directory: Path, *, is_writable: bool) -> AsyncIterator[Restic]:
    """Provide a restic that can reach only `repository` and `directory`.

    Raises:
        BackupError: restic is not installed.
        OSError: The sandbox cannot be created.
    """
    if shutil.which("restic", path=SEARCH_PATH) is None:
        raise BackupError(f"restic is not installed on the volume's node. Run: {install_command('restic')}")
    sandbox = await open_in_thread(partial(open_sandbox, directory, is_writable=is_writable))
    relay = Relay(repository.gateway)
    serving = asyncio.create_task(supervise(Component("relay", partial(relay.serve, sandbox.listener))))
    with contextlib.closing(sandbox):
        try:
            yield Restic(sandbox, relay, password=repository.access.password)
        finally:
            await cancel_and_wait(serving)


async def _report_stall(pid: int, relay: Relay) -> NoReturn:
    """Report a restic that transfers nothing. It is not killed, because the destination may only be slow."""
    transferred = 0
    progress = relay.progress

    def find() -> Iterator[Problem]:
        nonlocal transferred, progress
        previous = transferred
        transferred = transferred_bytes(pid)
        if progress != relay.progress:
            progress = relay.progress
        elif 0 < previous <= transferred < previous + IDLE_BYTES and thread_states(pid) == {SLEEPING}:
            yield Problem(reason="BackupStalled", message="restic has transferred no data for over a minute.")

    await keep_reporting(find, grace_seconds=STALL_SECONDS)

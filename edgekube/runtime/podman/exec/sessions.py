"""Exec and attach, over upgraded connections."""

import asyncio
import contextlib
import errno
import os
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from edgekube.lib.net.http1 import ClientConnection
from edgekube.runtime.base import ContainerRuntimeError, ExecResult, ProcessSession
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.engine.session import PATIENCE, POLL, EngineSession
from edgekube.runtime.exec_sync import exec_in_session
from edgekube.runtime.podman.conmon import EXEC_EXITS, LEAVE_STDIN_OPEN
from edgekube.runtime.podman.connection import PodmanSocket
from edgekube.runtime.podman.errors import port_error
from edgekube.runtime.podman.exec.oci_exec import OciExecutor

REOPEN = b"2 0 0\n"
"""conmon's control message "reopen the log" (conmon, src/ctrl.c)."""


class PodmanSession(EngineSession):
    """A session whose exit code and stdin outlast podman's memory of it."""

    def __init__(
        self,
        podman: PodmanSocket,
        connection: ClientConnection,
        *,
        target: str,
        tty: bool,
        close_stdin: bool,
        keep: Callable[["PodmanSession"], None] | None = None,
        exits: Path | None = None,
    ) -> None:
        super().__init__(podman, connection, target=target, tty=tty, close_stdin=close_stdin)
        self._keep = keep
        self._exits = exits

    async def close(self) -> None:
        """Close the connection, unless that would close the container's stdin for others."""
        if self._keep is not None and not self._ended:
            self._keep(self)
            return
        self.disconnect()

    def disconnect(self) -> None:
        """Close the connection."""
        self._ended = True
        self._writer.close()
        if self._exits is not None:
            shutil.rmtree(self._exits, ignore_errors=True)

    async def _fetch_exit_code(self) -> None:
        """Fetch the exit code if there is one; podman forgets an exec session seconds after its end."""
        self._last_read = time.monotonic()
        if self._code is not None:
            return
        try:
            answer: dict[str, Any] = await self._engine.request("GET", f"{self._target}/json")
        except EngineApiError as error:
            if self._exits is not None:
                with contextlib.suppress(OSError, ValueError):
                    self._code = int((self._exits / "exit").read_text())
                    return
            raise ContainerRuntimeError(f"the exit code is lost: {error}") from error
        if not answer["Running"] and answer.get("Pid", 0) == 0 and (self._ended or answer["CanRemove"]):
            self._code = answer["ExitCode"]


class PodmanSessions:
    """Exec and attach."""

    def __init__(self, podman: PodmanSocket, executor: OciExecutor | None = None) -> None:
        self._podman = podman
        self._executor = executor
        self._kept: set[asyncio.Task[None]] = set()

    def close(self) -> None:
        """Close the connections kept open."""
        for task in self._kept:
            task.cancel()

    def _keep(self, session: PodmanSession) -> None:
        task = asyncio.get_running_loop().create_task(_drain(session), name="podman-listener")
        self._kept.add(task)
        task.add_done_callback(self._kept.discard)

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> ProcessSession:
        """Run a command: without podman, where its OCI runtime is known."""
        if self._executor is None:
            return await self._exec(container, command, stdin=stdin, tty=tty)
        from edgekube.runtime.podman.exec.oci_session import OciSession  # noqa: PLC0415 - seldom asked for

        identity = (await self._running(container))["Id"]
        session = OciSession()
        await session.start(
            self._executor, identity, command=command, stdin=stdin, tty=tty, run=self._podman.path.parent
        )
        return session

    async def _exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> PodmanSession:
        """Make an exec session of podman's and start it attached."""
        body = {
            "AttachStdin": stdin,
            "AttachStdout": True,
            "AttachStderr": not tty,
            "Tty": tty,
            "Cmd": list(command),
        }
        try:
            answer = await self._podman.request("POST", f"/containers/{container}/exec", body=body)
            target = f"/exec/{answer['Id']}"
            exits = self._podman.path.parent / EXEC_EXITS / answer["Id"]
            with contextlib.ExitStack() as undo:
                exits.mkdir(parents=True)
                undo.callback(shutil.rmtree, exits, ignore_errors=True)
                connection = await self._podman.upgrade(f"{target}/start", body={"Detach": False, "Tty": tty})
                undo.pop_all()
        except EngineApiError as error:
            raise port_error(error, container) from error
        return PodmanSession(
            self._podman, connection, target=target, tty=tty, close_stdin=not tty, exits=exits
        )

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command to its end: without podman, where its OCI runtime is known."""
        if self._executor is None:
            return await exec_in_session(self, container, command)
        return await self._executor.exec_sync(container, command)

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> PodmanSession:
        """Attach; closing stdin reaches the process only if its container was made with stdin_once."""
        query = {
            "stdin": str(stdin).lower(),
            "stdout": "true",
            "stderr": "true",
            "stream": "true",
            "logs": "false",
        }
        details = await self._running(container)
        try:
            connection = await self._podman.upgrade(f"/containers/{container}/attach", params=query)
        except EngineApiError as error:
            raise port_error(error, container) from error
        # conmon ends the stdin of a container made for one visitor when anybody leaves, also who only listened.
        config = details["Config"]
        once = config.get("OpenStdin") and LEAVE_STDIN_OPEN not in (config.get("Annotations") or {})
        return PodmanSession(
            self._podman,
            connection,
            target=f"/containers/{container}",
            tty=tty,
            close_stdin=not tty,
            keep=self._keep if once and not stdin and not tty else None,
        )

    async def reopen_log(self, container: str) -> None:
        """Tell the container's monitor through its control fifo; returns when the new file is there."""
        details = await self._details(container)
        log = Path(details["HostConfig"]["LogConfig"]["Path"])
        before = _inode(log)
        try:
            _reopen_log(Path(details["StaticDir"]) / "ctl")
        except OSError as error:
            if error.errno in {errno.ENXIO, errno.ENOENT}:
                raise ContainerRuntimeError(f"container {container} is not running") from error
            raise ContainerRuntimeError(f"{container}: the log cannot be reopened: {error}") from error
        deadline = time.monotonic() + PATIENCE
        while _inode(log) in {before, None}:
            if time.monotonic() > deadline:
                raise ContainerRuntimeError(f"{container}: the log was not reopened")
            await asyncio.sleep(POLL)

    async def _running(self, container: str) -> dict[str, Any]:
        details = await self._details(container)
        if not details["State"]["Running"]:
            raise ContainerRuntimeError(f"container {container} is not running")
        return details

    async def _details(self, container: str) -> dict[str, Any]:
        try:
            answer: dict[str, Any] = await self._podman.request("GET", f"/containers/{container}/json")
        except EngineApiError as error:
            raise port_error(error, container) from error
        return answer


async def _drain(session: PodmanSession) -> None:
    """Read and drop output until the container ends."""
    try:
        while await session.read() is not None:
            pass
    finally:
        session.disconnect()


def _reopen_log(fifo: Path) -> None:
    descriptor = os.open(fifo, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        os.write(descriptor, REOPEN)
    finally:
        os.close(descriptor)


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None

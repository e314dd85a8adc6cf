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

from edgekube.lib.http1 import ClientConnection
from edgekube.runtime.base import ContainerRuntimeError, ExecResult, RuntimeUnavailable
from edgekube.runtime.exec_sync import exec_in_session
from edgekube.runtime.podman.conmon import EXEC_EXITS, LEAVE_STDIN_OPEN
from edgekube.runtime.podman.connection import PodmanSocket
from edgekube.runtime.podman.errors import PodmanApiError, port_error
from edgekube.runtime.podman.oci_exec import OciExecutor

STDOUT = 1
PIECE = 32768
HEADER = 8
REOPEN = b"2 0 0\n"
"""conmon's control message "reopen the log" (conmon, src/ctrl.c)."""
POLL = 0.02
PATIENCE = 5.0
SLOW_READER = 1.0
"""Seconds between two reads after which podman might forget an ended exec before we ask (exit_command_delay is 5)."""


class PodmanSession:
    """An upgraded connection; `target` is the API path of the exec session or of the container attached to."""

    def __init__(
        self, podman: PodmanSocket, connection: ClientConnection, *, target: str, tty: bool, close_stdin: bool,
        keep: Callable[["PodmanSession"], None] | None = None, exits: Path | None = None,
    ) -> None:  # fmt: skip
        self._podman = podman
        self._reader = connection.reader
        self._writer = connection.writer
        self._target = target
        self._tty = tty
        self._close_stdin = close_stdin
        self._keep, self._exits = keep, exits
        self._channel = STDOUT
        self._left = 0
        self._ended = False
        self._code: int | None = None if target.startswith("/exec/") else 0
        self._last_read = time.monotonic()

    async def write(self, data: bytes) -> None:
        """Write; no error if the process no longer reads."""
        try:
            if data:
                self._writer.write(data)
                await self._writer.drain()
            elif self._close_stdin and self._writer.can_write_eof():
                self._writer.write_eof()
        except OSError:
            return

    async def read(self) -> tuple[int, bytes] | None:
        """Read; without a terminal the output comes in frames of 8 + n bytes (Docker's attach format)."""
        if self._ended:
            return None
        if time.monotonic() - self._last_read > SLOW_READER:
            await self._fetch_exit_code()
        try:
            piece = await self._piece()
        except (asyncio.IncompleteReadError, OSError):
            piece = None
        if piece is None:
            self._ended = True
            await self._fetch_exit_code()
        return piece

    async def resize(self, width: int, height: int) -> None:
        """Resize, retrying while the process is being started."""
        deadline = time.monotonic() + PATIENCE
        while True:
            try:
                await self._podman.request("POST", f"{self._target}/resize", params={"w": width, "h": height})
            except PodmanApiError as error:
                if time.monotonic() > deadline or error.status == 404 or self._ended:
                    raise ContainerRuntimeError(str(error)) from error
                await asyncio.sleep(POLL)
            else:
                return

    async def wait(self) -> int:
        """Return the exit code; unread output is dropped."""
        while await self.read() is not None:
            pass
        deadline = time.monotonic() + PATIENCE
        while self._code is None:
            await self._fetch_exit_code()
            if self._code is None and time.monotonic() > deadline:
                raise RuntimeUnavailable("podman does not tell the exit code")
            await asyncio.sleep(0 if self._code is not None else POLL)
        return self._code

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

    async def _piece(self) -> tuple[int, bytes] | None:
        if self._tty:
            data = await self._reader.read(PIECE)
            return (STDOUT, data) if data else None
        while not self._left:
            header = await self._reader.readexactly(HEADER)
            self._channel, self._left = header[0], int.from_bytes(header[4:], "big")
        data = await self._reader.read(min(self._left, PIECE))
        self._left -= len(data)
        return (self._channel, data) if data else None

    async def _fetch_exit_code(self) -> None:
        """Fetch the exit code if there is one; podman forgets an exec session seconds after its end."""
        self._last_read = time.monotonic()
        if self._code is not None:
            return
        try:
            answer: dict[str, Any] = await self._podman.request("GET", f"{self._target}/json")
        except PodmanApiError as error:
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
        self._podman, self._executor = podman, executor
        self._kept: set[asyncio.Task[None]] = set()

    def close(self) -> None:
        """Close the connections kept open."""
        for task in self._kept:
            task.cancel()

    def _keep(self, session: PodmanSession) -> None:
        task = asyncio.get_running_loop().create_task(_drain(session), name="podman-listener")
        self._kept.add(task)
        task.add_done_callback(self._kept.discard)

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> PodmanSession:
        """Make an exec session and start it attached."""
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
        except PodmanApiError as error:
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
        try:
            details = await self._details(container)
            if not details["State"]["Running"]:
                raise ContainerRuntimeError(f"container {container} is not running")
            connection = await self._podman.upgrade(f"/containers/{container}/attach", params=query)
        except PodmanApiError as error:
            raise port_error(error, container) from error
        # conmon ends the stdin of a container made for one visitor when anybody leaves, also who only listened.
        config = details["Config"]
        once = config.get("OpenStdin") and LEAVE_STDIN_OPEN not in (config.get("Annotations") or {})
        return PodmanSession(
            self._podman, connection, target=f"/containers/{container}", tty=tty, close_stdin=not tty,
            keep=self._keep if once and not stdin and not tty else None,
        )  # fmt: skip

    async def reopen_log(self, container: str) -> None:
        """Tell the container's monitor through its control fifo; returns when the new file is there."""
        try:
            details = await self._details(container)
        except PodmanApiError as error:
            raise port_error(error, container) from error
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

    async def _details(self, container: str) -> dict[str, Any]:
        answer: dict[str, Any] = await self._podman.request("GET", f"/containers/{container}/json")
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

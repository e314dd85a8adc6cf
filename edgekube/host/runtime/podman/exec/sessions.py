"""Implements exec, attach and log reopening for podman containers."""

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from edgekube.host.runtime.base import ContainerRuntimeError, ExecResult, ProcessSession
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.engine.session import POLL_INTERVAL_SECONDS, RETRY_TIMEOUT_SECONDS, EngineSession
from edgekube.host.runtime.exec_sync import exec_in_session
from edgekube.host.runtime.podman.connection import PodmanSocket
from edgekube.host.runtime.podman.errors import to_runtime_error
from edgekube.host.runtime.podman.exec.oci_exec import OciExecutor
from edgekube.host.runtime.podman.private_files.conmon import (
    LEAVE_STDIN_OPEN,
    REOPEN_LOG_MESSAGE,
    send_control_message,
)
from edgekube.lib.net.http1 import ClientConnection


class PodmanSession(EngineSession):
    """An exec or attach session that can outlast its client, to keep the container's stdin open."""

    def __init__(
        self,
        podman: PodmanSocket,
        connection: ClientConnection,
        *,
        target: str,
        tty: bool,
        close_stdin: bool,
        keep_open: Callable[["PodmanSession"], None] | None = None,
    ) -> None:
        super().__init__(podman, connection, target=target, tty=tty, close_stdin=close_stdin)
        self._keep_open = keep_open

    async def close(self) -> None:
        """Close the connection to podman, unless that would close the container's stdin.

        In that case, the connection stays open in the background, so that other clients can still use stdin.
        """
        if self._keep_open is not None and not self._ended:
            self._keep_open(self)
            return
        self.disconnect()

    def disconnect(self) -> None:
        """Close this session's connection to podman unconditionally."""
        self._ended = True
        self._writer.close()

    async def _fetch_exit_code(self) -> None:
        """Fetch the exit code of an exec session from podman, if it is still available.

        Podman discards an exec session some time after it ends.
        """
        self._last_read = time.monotonic()
        if self._exit_code is not None:
            return
        response: dict[str, Any] = await self._engine.request("GET", f"{self._target}/json")
        if not response["Running"] and response.get("Pid", 0) == 0 and (self._ended or response["CanRemove"]):
            self._exit_code = response["ExitCode"]


class PodmanSessions:
    """Runs processes in podman containers (exec), and attaches to the containers' main processes."""

    def __init__(self, podman: PodmanSocket, executor: OciExecutor | None = None) -> None:
        self._podman = podman
        self._executor = executor
        self._drain_tasks: set[asyncio.Task[None]] = set()

    def close(self) -> None:
        """Close the attach connections to podman that were kept to hold containers' stdin open."""
        for task in self._drain_tasks:
            task.cancel()

    def _keep_open(self, session: PodmanSession) -> None:
        task = asyncio.get_running_loop().create_task(_drain(session), name="podman-listener")
        self._drain_tasks.add(task)
        task.add_done_callback(self._drain_tasks.discard)

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> ProcessSession:
        """Start a process in a running container, bypassing podman if its OCI runtime is known.

        Args:
            stdin: Whether the caller will write to the process's stdin.
            tty: Whether to allocate a terminal.
        """
        if self._executor is None:
            return await self._exec(container, command, stdin=stdin, tty=tty)
        from edgekube.host.runtime.podman.exec.oci_session import OciSession  # noqa: PLC0415 - rarely needed

        container_id = (await self._inspect_running(container))["Id"]
        session = OciSession()
        await session.start(
            self._executor, container_id, command=command, stdin=stdin, tty=tty, run=self._podman.path.parent
        )
        return session

    async def _exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> PodmanSession:
        """Create an exec session through podman's API, then start it and attach to it."""
        body = {
            "AttachStdin": stdin,
            "AttachStdout": True,
            "AttachStderr": not tty,
            "Tty": tty,
            "Cmd": list(command),
        }
        try:
            response = await self._podman.request("POST", f"/containers/{container}/exec", body=body)
            target = f"/exec/{response['Id']}"
            connection = await self._podman.upgrade(f"{target}/start", body={"Detach": False, "Tty": tty})
        except EngineApiError as error:
            raise to_runtime_error(error, container) from error
        return PodmanSession(self._podman, connection, target=target, tty=tty, close_stdin=not tty)

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command and wait for it to finish, bypassing podman if its OCI runtime is known."""
        if self._executor is None:
            return await exec_in_session(self, container, command)
        return await self._executor.exec_sync(container, command)

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> PodmanSession:
        """Attach to a container's main process.

        Args:
            stdin: Whether to attach stdin. Closing it reaches the process only if the container was created
                with `stdin_once`.
            tty: Whether the container has a terminal.
        """
        query = {
            "stdin": str(stdin).lower(),
            "stdout": "true",
            "stderr": "true",
            "stream": "true",
            "logs": "false",
        }
        details = await self._inspect_running(container)
        try:
            connection = await self._podman.upgrade(f"/containers/{container}/attach", params=query)
        except EngineApiError as error:
            raise to_runtime_error(error, container) from error
        # conmon closes the stdin of a `stdin_once` container when any client disconnects, even a read-only
        # client.
        config = details["Config"]
        is_stdin_once = config.get("OpenStdin") and LEAVE_STDIN_OPEN not in (config.get("Annotations") or {})
        return PodmanSession(
            self._podman,
            connection,
            target=f"/containers/{container}",
            tty=tty,
            close_stdin=not tty,
            keep_open=self._keep_open if is_stdin_once and not stdin and not tty else None,
        )

    async def reopen_log(self, container: str) -> None:
        """Make conmon reopen the log through its control FIFO, and wait until the new file exists."""
        details = await self._inspect_running(container)
        log = Path(details["HostConfig"]["LogConfig"]["Path"])
        before = _inode(log)
        try:
            send_control_message(details, REOPEN_LOG_MESSAGE)
        except OSError as error:
            raise ContainerRuntimeError(
                f"container {container}: the log cannot be reopened: {error}"
            ) from error
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while _inode(log) in {before, None}:
            if time.monotonic() > deadline:
                raise ContainerRuntimeError(
                    f"{container}: timed out waiting for the container's log file to be reopened"
                )
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _inspect_running(self, container: str) -> dict[str, Any]:
        await self._podman.postpone_exit()
        try:
            response: dict[str, Any] = await self._podman.request("GET", f"/containers/{container}/json")
        except EngineApiError as error:
            raise to_runtime_error(error, container) from error
        if not response["State"]["Running"]:
            raise ContainerRuntimeError(f"container {container} is not running")
        return response


async def _drain(session: PodmanSession) -> None:
    """Read and discard output until the container exits."""
    try:
        while await session.read() is not None:
            pass
    finally:
        session.disconnect()


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None

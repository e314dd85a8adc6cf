"""Implements exec and attach for Docker containers."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from edgekube.host.runtime.base import ContainerRuntimeError, ExecResult
from edgekube.host.runtime.docker.connection import DockerSocket
from edgekube.host.runtime.docker.logs import LogCopiers
from edgekube.host.runtime.docker.translate import LOG_PATH
from edgekube.host.runtime.engine.session import EngineSession
from edgekube.host.runtime.exec_sync import exec_in_session
from edgekube.lib.json_types import JsonObject


class DockerSessions:
    """Runs processes in Docker containers (exec), and attaches to the containers' main processes."""

    def __init__(self, docker: DockerSocket, logs: LogCopiers) -> None:
        self._docker = docker
        self._logs = logs

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> EngineSession:
        """Start a process in a running container and attach to it.

        Args:
            stdin: Whether the caller will write to the process's stdin.
            tty: Whether to allocate a terminal.
        """
        body = {
            "AttachStdin": stdin,
            "AttachStdout": True,
            "AttachStderr": True,
            "Tty": tty,
            "Cmd": list(command),
        }
        target = "/exec/" + (await self._docker.post(container, "exec", body=body))["Id"]
        connection = await self._docker.upgrade(f"{target}/start", body={"Tty": tty})
        return EngineSession(self._docker, connection, target=target, tty=tty, close_stdin=stdin and not tty)

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command in a container and wait for it to finish.

        Docker cannot kill the command, so the command keeps running after a timeout.
        """
        return await exec_in_session(self, container, command)

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> EngineSession:
        """Attach to a container's main process.

        Args:
            stdin: Whether to attach stdin. Closing it reaches the process only if the container was created
                with `stdin_once`.
            tty: Whether the caller expects a terminal.
        """
        config = (await self._inspect_running(container))["Config"]
        target = f"/containers/{container}"
        params = {"stream": 1, "stdin": int(stdin), "stdout": 1, "stderr": 1}
        connection = await self._docker.upgrade(f"{target}/attach", params=params)
        return EngineSession(
            self._docker,
            connection,
            target=target,
            tty=config["Tty"],
            close_stdin=config["StdinOnce"] and not tty,
        )

    async def reopen_log(self, container: str) -> None:
        """Create a container's new log file after rotation.

        Nothing needs to be reopened, because the task that copies Docker's log opens the path for each write.
        """
        path = Path((await self._inspect_running(container))["Config"]["Labels"][LOG_PATH])
        try:
            await asyncio.to_thread(path.touch, 0o600)
        except OSError as error:
            raise ContainerRuntimeError(
                f"container {container}: the log cannot be reopened: {error}"
            ) from error

    async def _inspect_running(self, container: str) -> JsonObject:
        item = await self._docker.inspect(container)
        if not item["State"]["Running"]:
            raise ContainerRuntimeError(f"container {container} is not running")
        await self._logs.sync_log(item)
        return item

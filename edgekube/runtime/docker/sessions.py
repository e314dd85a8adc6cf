"""Exec and attach."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerRuntimeError, ExecResult
from edgekube.runtime.docker.connection import DockerSocket
from edgekube.runtime.docker.logs import LogCopiers
from edgekube.runtime.docker.translate import LOG_PATH
from edgekube.runtime.engine.session import EngineSession
from edgekube.runtime.exec_sync import exec_in_session


class DockerSessions:
    """Runs processes in Docker's containers and attaches to them."""

    def __init__(self, docker: DockerSocket, logs: LogCopiers) -> None:
        self._docker = docker
        self._logs = logs

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> EngineSession:
        """Make an exec session and start it attached."""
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
        """Run a command to its end. Docker cannot kill one: it runs on after a time-out."""
        return await exec_in_session(self, container, command)

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> EngineSession:
        """Attach; closing stdin reaches the process only if its container was made with stdin_once."""
        config = (await self._running(container))["Config"]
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
        """Make the new file; the copier opens the path for each write."""
        path = Path((await self._running(container))["Config"]["Labels"][LOG_PATH])
        try:
            await asyncio.to_thread(path.touch, 0o600)
        except OSError as error:
            raise ContainerRuntimeError(f"{container}: the log cannot be reopened: {error}") from error

    async def _running(self, container: str) -> JsonObject:
        item = await self._docker.inspect(container)
        if not item["State"]["Running"]:
            raise ContainerRuntimeError(f"container {container} is not running")
        await self._logs.keep_up(item)
        return item
